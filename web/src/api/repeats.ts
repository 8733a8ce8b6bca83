// A POST that is sent again after its answer was lost has the same Idempotency-Key, so the server acts once.

/** The keys of the requests that may have taken effect, by URL and body. */
const unanswered = new Map<string, string>();

/** From now on, an equal request is a new one. */
export function forgetUnanswered(): void {
  unanswered.clear();
}

export async function postOnce(request: Request): Promise<Response> {
  const identity = `${request.url} ${await request.clone().text()}`;
  // `randomUUID` needs HTTPS.
  const key = unanswered.get(identity) ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
  unanswered.set(identity, key);
  request.headers.set("Idempotency-Key", key);
  const response = await fetch(request);
  // The connection can still break within the body.
  await response.clone().arrayBuffer();
  const mayStillAct = response.status >= 500 || response.headers.has("retry-after");
  if (!mayStillAct) unanswered.delete(identity);
  return response;
}
