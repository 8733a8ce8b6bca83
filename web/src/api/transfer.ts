// Requests whose bodies are files.

import { ApiError, BASE, HEADERS, call } from "./client";

type Parameters = Record<string, string | number | boolean | null | undefined>;

/** The address of a route. An empty parameter is left out. */
export function urlOf(path: string, parameters: Parameters): string {
  const pairs = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
  return `${BASE}${path}?${new URLSearchParams(pairs.map(([name, value]) => [name, String(value)]))}`;
}

/** Streams a file from disk. Unlike `fetch`, this kind of request tells how much it has sent. */
export function put(url: string, file: Blob, signal: AbortSignal, onProgress?: (sent: number) => void): Promise<void> {
  const stopped = new ApiError(0, "The upload was stopped.");
  if (signal.aborted) return Promise.reject(stopped);
  const request = new XMLHttpRequest();
  const answer = new Promise<{ error: unknown; response: Response }>((resolve, reject) => {
    request.onload = () =>
      resolve({ error: request.response, response: new Response(null, { status: request.status }) });
    request.onabort = () => reject(stopped);
    request.onerror = () => reject(new ApiError(0, "The connection was lost. The audit log has the outcome."));
  });
  signal.onabort = () => request.abort();
  request.upload.onprogress = ({ loaded }) => onProgress?.(loaded);
  request.responseType = "json";
  request.open("PUT", url);
  for (const [name, value] of Object.entries({ ...HEADERS, "Content-Type": "application/octet-stream" })) {
    request.setRequestHeader(name, value);
  }
  request.send(file);
  return call(answer);
}
