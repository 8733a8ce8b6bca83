// The login page. The address stays as it is, so the user lands on the view that was asked for.

import { type FormEvent, useEffect, useState } from "react";
import { api, call, messageOf, queryClient, servedByManager } from "../api/client";
import { logIn, logoutReason } from "../api/session";
import { startSso } from "../api/sso";
import { ICON } from "../lib/root";
import { useStore } from "../lib/store";
import { Button, Segments } from "../ui/Button";
import { TextField, useField } from "../ui/fields";

export function Login({ notice }: { notice?: string }) {
  const isManager = useStore(servedByManager);
  const reason = useStore(logoutReason);
  const [chosen, setMethod] = useState<"password" | "token">("password");
  const method = isManager ? "token" : chosen;
  const [user, password, token] = [useField(""), useField(""), useField("")];
  const [error, setError] = useState(notice);
  const [isRunning, setRunning] = useState(false);
  useEffect(() => {
    document.title = "Log in · Cairn";
    queryClient.removeQueries({ predicate: ({ queryKey }) => queryKey[0] !== "session" });
  }, []);
  const [provider, setProvider] = useState<string | null>();
  useEffect(() => {
    // Passwords must work whatever becomes of this request.
    if (!isManager)
      call(api.GET("/session/sso")).then(
        ({ label }) => setProvider(label),
        () => undefined,
      );
  }, [isManager]);

  const submit = (event: FormEvent) => {
    event.preventDefault();
    if (isRunning) return;
    setRunning(true);
    setError(undefined);
    logIn(method === "token" ? { token: token.value.trim() } : { user: user.value.trim(), password: password.value })
      .catch((failure) => setError(messageOf(failure)))
      .finally(() => setRunning(false));
  };
  return (
    <main className="login">
      <div className="row">
        <img src={ICON} alt="" width={24} height={24} />
        <h1>{isManager ? "Log in to the manager" : "Log in to Cairn"}</h1>
      </div>
      <form className="panel stack" onSubmit={submit}>
        {reason && (
          <p role="status" className="notice">
            {reason}
          </p>
        )}
        {provider && (
          <Button primary onClick={() => void startSso().catch((failure) => setError(messageOf(failure)))}>
            Log in with {provider}
          </Button>
        )}
        {!isManager && (
          <Segments
            label="Log in with"
            value={method}
            options={{ password: "Password", token: "Token" }}
            onChange={setMethod}
          />
        )}
        {method === "password" ? (
          <>
            <TextField label="User" autoComplete="username" autoFocus {...user} />
            <TextField label="Password" type="password" autoComplete="current-password" {...password} />
          </>
        ) : (
          <TextField label="Token" type="password" {...token} />
        )}
        {error && (
          <p role="alert" className="notice bad">
            {error}
          </p>
        )}
        <button className={provider ? "button" : "button primary"}>{isRunning ? "Logging in…" : "Log in"}</button>
      </form>
      {isManager ? (
        <p className="muted">
          The first token is in the file <code>admin-token</code> in the directory of the manager.
        </p>
      ) : (
        <p className="muted">
          There is no default account. To make the first one, run <code>cairn user create NAME --role admin</code> on a
          host of the cluster.
        </p>
      )}
    </main>
  );
}
