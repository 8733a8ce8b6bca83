// Requests whose bodies are files.

import { ApiError, BASE, HEADERS, call } from "./client";

export type Parameters = Record<string, string | number | boolean | string[] | null | undefined>;

/** The address of a route. An empty parameter is left out, and a list repeats it. */
export function urlOf(path: string, parameters: Parameters): string {
  const pairs = Object.entries(parameters).flatMap(([key, values]) =>
    [values].flat().flatMap((value) => (value == null || value === "" ? [] : [[key, String(value)]])),
  );
  return `${BASE}${path}?${new URLSearchParams(pairs)}`;
}

/** Streams a file from disk. Unlike `fetch`, this kind of request tells how much it has sent. */
export function send<T>(
  method: "PUT" | "POST",
  url: string,
  file: Blob,
  signal: AbortSignal,
  onProgress?: (sent: number) => void,
): Promise<T> {
  const stopped = () => new ApiError(0, typeof signal.reason === "string" ? signal.reason : "The upload was stopped.");
  if (signal.aborted) return Promise.reject(stopped());
  const request = new XMLHttpRequest();
  const answer = new Promise<{ data: T; error: unknown; response: Response }>((resolve, reject) => {
    request.onload = () => {
      const body: unknown = request.response;
      resolve({ data: body as T, error: body, response: new Response(null, { status: request.status }) });
    };
    request.onabort = () => reject(stopped());
    request.onerror = () => reject(new ApiError(0, "The connection was lost. The audit log has the outcome."));
  });
  signal.onabort = () => request.abort();
  request.upload.onprogress = ({ loaded }) => onProgress?.(loaded);
  request.responseType = "json";
  request.open(method, url);
  for (const [name, value] of Object.entries({ ...HEADERS, "Content-Type": "application/octet-stream" })) {
    request.setRequestHeader(name, value);
  }
  request.send(file);
  return call(answer);
}
