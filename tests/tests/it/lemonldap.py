"""Logs in at $CAIRN_API through Debian's LemonLDAP::NG, which runs in the current directory on the given port."""

import json
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

PORT = int(sys.argv[1])
ISSUER = f"http://127.0.0.1:{PORT}"
API = os.environ["CAIRN_API"]
REDIRECT = f"{API}/login"
HERE = Path.cwd()
# The provider cuts Basic credentials at a second colon, so the last secret works only with client_secret_post.
SECRETS = {"plain": "a" * 44, "base64": "q3+Zr8/xk1Lm0aP9sT7uVwq3+Zr8/xk1Lm0aP9sT7uV=", "post": "in:the:form" * 4}


class NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


def send(url, body, headers):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), NoRedirects)
    try:
        return opener.open(urllib.request.Request(url, body, headers))
    except urllib.error.HTTPError as response:
        return response


def call(path, body):
    return json.load(send(f"{API}/api/v1{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}))


def unpack_provider():
    """Installing the portal's package would start a server."""
    packages = [f"liblemonldap-ng-{part}-perl" for part in ("common", "handler", "portal")]
    subprocess.run(["apt-get", "-qq", "download", *packages], check=True)
    for package in HERE.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, "root"], check=True)


def configure_provider():
    key = subprocess.check_output(["openssl", "genrsa", "-traditional", "2048"], text=True)
    sessions = {"Directory": str(HERE), "LockDirectory": str(HERE)}
    client = {"IDTokenSignAlg": "RS256", "BypassConsent": 1, "RedirectUris": REDIRECT, "RequirePKCE": 1}
    clients = {name: {**client, "ClientID": name, "ClientSecret": secret} for name, secret in SECRETS.items()}
    configuration = {
        "cfgNum": 1,
        "cfgDate": 1,
        "portal": f"{ISSUER}/",
        "domain": "127.0.0.1",
        "key": "the key of this test",
        "authentication": "Demo",
        "userDB": "Same",
        "passwordDB": "Null",
        "locationRules": {},
        "requireToken": 0,
        "whatToTrace": "uid",
        "groups": {"admins": '$uid eq "dwho"'},
        "globalStorage": "Apache::Session::File",
        "globalStorageOptions": sessions,
        "persistentStorage": "Apache::Session::File",
        "persistentStorageOptions": sessions,
        "localSessionStorageOptions": {"cache_root": str(HERE)},
        "issuerDBOpenIDConnectActivation": 1,
        "oidcServiceMetaDataIssuer": ISSUER,
        "oidcServiceKeyIdSig": "1",
        "oidcServicePrivateKeySig": key,
        "oidcServicePublicKeySig": subprocess.check_output(["openssl", "pkey", "-pubout"], input=key, text=True),
        "oidcRPMetaDataOptions": {
            name: {f"oidcRPMetaDataOptions{option}": value for option, value in options.items()}
            for name, options in clients.items()
        },
        "oidcRPMetaDataExportedVars": dict.fromkeys(SECRETS, {"preferred_username": "uid", "groups": "groups"}),
        "oidcRPMetaDataOptionsExtraClaims": dict.fromkeys(SECRETS, {"groups": "groups"}),
    }
    Path("lmConf-1.json").write_text(json.dumps(configuration))
    Path("lemonldap.ini").write_text(
        "[all]\nlogLevel=warn\nlogger=Lemonldap::NG::Common::Logger::Std\n"
        f"[configuration]\ntype=File\ndirName={HERE}\n"
        "[portal]\nstaticPrefix=/static\nlanguages=en\n"
        f"templateDir={HERE}/root/usr/share/lemonldap-ng/portal/templates\n"
    )


def start_provider():
    command = ["setpriv", "--pdeathsig", "KILL", "plackup", "-E", "deployment", "-I", "root/usr/share/perl5"]
    command += ["--listen", f"127.0.0.1:{PORT}", "root/usr/share/lemonldap-ng/portal/htdocs/index.psgi"]
    provider = subprocess.Popen(command, env={**os.environ, "LLNG_DEFAULTCONFFILE": str(HERE / "lemonldap.ini")})
    while True:
        assert provider.poll() is None, "the provider has ended"
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", PORT)) == 0:
                return
        time.sleep(0.2)


def log_in(client, secret, user):
    Path("secret").write_text(secret)
    options = ["--issuer", ISSUER, "--client-id", client, "--client-secret-file", "secret", "--scope", "groups"]
    subprocess.run([os.environ["CAIRN_BIN"], "sso", "set", *options, "--admin-group", "admins"], check=True)
    # The password of a demonstration account is its name.
    session = json.load(send(ISSUER, f"user={user}&password={user}".encode(), {"Accept": "application/json"}))
    start = call("/session/sso", {"redirect_uri": REDIRECT})
    answer = send(start["url"], None, {"Accept": "text/html", "Cookie": f"lemonldap={session['id']}"})
    query = dict(urllib.parse.parse_qsl(urllib.parse.urlparse(answer.headers["Location"]).query))
    returned = {"code": query["code"], "state": query["state"], "secret": start["secret"], "redirect_uri": REDIRECT}
    return call("/session", {"sso": returned})


def main():
    unpack_provider()
    configure_provider()
    start_provider()
    for client, secret in SECRETS.items():
        session = log_in(client, secret, "dwho")
        assert (session.get("user"), session.get("role")) == ("sso:dwho", "admin"), (client, session)
    refusal = log_in("base64", "wrong+secret", "dwho")
    assert "invalid_client" in refusal["detail"], refusal
    refusal = log_in("base64", SECRETS["base64"], "rtyler")
    assert "group" in refusal["detail"], refusal


main()
