// Single sign-on in a browser, against `oidc-provider` on loopback with TLS.

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";
import { act, button, cancel, heading, launch, loaded, open, setting, shell, submit, violations } from "./harness.js";

const [api, dir] = [setting("CAIRN_API"), setting("CAIRN_TEST_DIR")];
const SECRET = "a secret: with %+ signs";
const PEOPLE = {
  ann: { preferred_username: "ann", groups: ["staff", "CN=Storage,OU=IT"] },
  bob: { preferred_username: "<b>bob é", groups: ["staff"] },
  eve: { preferred_username: "eve", groups: ["guests"] },
};

const key = (part) => ({
  ...generateKeyPairSync("rsa", { modulusLength: 2048 })[part].export({ format: "jwk" }),
  kid: "1",
});
const server = createServer({ key: readFileSync(`${dir}/key`), cert: readFileSync(`${dir}/crt`) });
await once(server.listen(0, "127.0.0.1").unref(), "listening");
const issuer = `https://127.0.0.1:${server.address().port}`;

/** With `conformIdTokenClaims`, only the user info has the groups. */
const newProvider = (conformIdTokenClaims) =>
  new Provider(issuer, {
    clients: [{ client_id: "cairn", client_secret: SECRET, redirect_uris: [`${api}/login`] }],
    jwks: { keys: [key("privateKey")] },
    cookies: { keys: ["test"] },
    claims: { profile: ["preferred_username"], groups: ["groups"] },
    conformIdTokenClaims,
    pkce: { required: () => true },
    features: { devInteractions: { enabled: false } },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...PEOPLE[sub] }) }),
  });
let provider = newProvider(false);
/** Who is at the provider's login page; nobody cancels. */
let person;
let publishedKeys;
server.on("request", async (request, response) => {
  if (request.url === "/jwks" && publishedKeys) {
    return void response.setHeader("content-type", "application/json").end(JSON.stringify(publishedKeys));
  }
  if (!request.url.startsWith("/interaction/")) return void provider.callback()(request, response);
  let result = { error: "access_denied", error_description: "it was cancelled" };
  if (person) {
    const grant = new provider.Grant({ accountId: person, clientId: "cairn" });
    grant.addOIDCScope((await provider.interactionDetails(request, response)).params.scope);
    result = { login: { accountId: person }, consent: { grantId: await grant.save() } };
  }
  await provider.interactionFinished(request, response, result);
});

const browser = await launch();
const incidents = [];
async function newPage(path) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 900 } });
  context.setDefaultTimeout(120_000);
  const page = await context.newPage();
  page.on("pageerror", (error) => incidents.push(error.stack));
  await page.goto(api + path);
  return page;
}

async function logIn(name, path = "/volumes") {
  person = name;
  const page = await newPage(path);
  await button(page, "Log in with single sign-on").click();
  await button(page, "Log out").or(page.getByRole("alert")).waitFor();
  return page;
}

async function refusal(name) {
  const page = await logIn(name);
  const text = await page.getByRole("alert").textContent();
  assert.equal((await page.request.get(`${api}/api/v1/session`)).status(), 401);
  await page.context().close();
  return text;
}

const sessionOf = async (page) => (await page.request.get(`${api}/api/v1/session`)).json();
const post = (path, body) =>
  fetch(`${api}/api/v1${path}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
  });

// A certificate that nobody has vouched for is refused, and nothing is stored.
await assert.rejects(shell(`cairn sso set --issuer ${issuer} --client-id cairn --viewer-group staff`), /UnknownIssuer/);
await assert.rejects(shell("cairn sso show"), /not set up/);

const admin = await newPage(`/sso#token=${setting("CAIRN_API_TOKEN")}`);
const dialog = await open(admin, "Set up", {
  Issuer: issuer,
  "Client id": "cairn",
  "Client secret": SECRET,
  "Groups of administrators": "CN=Storage,OU=IT",
  "Groups of viewers": "staff\nauditors",
});
await dialog.getByText("More settings").click();
await dialog.getByLabel("CA certificate").fill(readFileSync(`${dir}/ca`, "utf8"));
assert.deepEqual(await violations(admin), []);
await submit(dialog);
await admin.getByText("auditors").waitFor();
await (await open(admin, "Edit")).getByText("Nothing is changed yet.").waitFor();
await cancel(admin);

// The highest role counts, the tab returns to its view, and changes are audited under the person's name.
const ann = await logIn("ann", "/volumes?q=x");
await heading(ann, "Volumes").waitFor();
assert.equal(ann.url(), `${api}/volumes?q=x`);
await loaded(ann);
await act(ann, "Create volume", { Name: "by-ann", Size: "1M" });
const events = await shell("cairn get-event");
assert.match(events, /sso:ann from 127.0.0.1: POST .*by-ann/);
assert.ok(!(events + (await shell("cairn -o json sso show"))).includes(SECRET));
const token = await ann.request.post(`${api}/api/v1/tokens`, { data: { name: "anns", role: "viewer" } });
assert.equal((await token.json()).user, null);

/** Returns the page of a viewer who has logged in. */
async function tryKeysRefusalsAndCodes() {
  // New keys of the provider need no step here.
  provider = newProvider(true);
  const bob = await logIn("bob");
  const { user, role } = await sessionOf(bob);
  assert.deepEqual([user, role], ["sso:%3Cb%3Ebob%20%C3%A9", "viewer"]);
  assert.equal((await bob.request.get(`${api}/api/v1/sso`)).status(), 403);

  assert.match(await refusal("eve"), /so:eve is in no group/);
  assert.match(await refusal(undefined), /it was cancelled/);
  publishedKeys = { keys: [key("publicKey")] };
  assert.match(await refusal("ann"), /ID token is not valid/);
  publishedKeys = undefined;

  // A code works once, and only with the secret of the login that it belongs to.
  const start = async () => (await post("/session/sso", { redirect_uri: `${api}/login` })).json();
  const [own, other] = [await start(), await start()];
  const visitor = await newPage("/");
  person = "ann";
  const returned = visitor.waitForRequest((request) => request.url().startsWith(`${api}/login?`));
  await visitor.goto(own.url);
  const code = new URL((await returned).url()).searchParams.get("code");
  await visitor.getByRole("heading", { name: "Log in to Cairn" }).waitFor();
  const finish = async ({ url }, { secret }) => {
    const state = new URL(url).searchParams.get("state");
    return (await post("/session", { sso: { code, state, secret, redirect_uri: `${api}/login` } })).status;
  };
  const attempts = [
    await finish(own, other),
    await finish(other, other),
    await finish(own, own),
    await finish(own, own),
  ];
  assert.deepEqual(attempts, [403, 403, 200, 403]);
  return bob;
}

// The gate runs only the main path and the loss of the provider.
const bob = setting("CAIRN_TEST_STEPS") === "main" ? undefined : await tryKeysRefusalsAndCodes();

// Roles follow the settings at once, also while the provider is down.
server.close();
server.closeAllConnections();
await shell("cairn sso set --admin-group '' --operator-group CN=Storage,OU=IT --viewer-group auditors");
assert.equal((await sessionOf(ann)).role, "operator");
await bob?.getByRole("heading", { name: "Log in to Cairn" }).waitFor();
assert.match(await refusal("ann"), /provider at .* cannot be used/);
await act(admin, "Switch off");
assert.equal((await sessionOf(ann)).status, 401);

await browser.close();
assert.deepEqual(incidents, []);
