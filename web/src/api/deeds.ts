// The wording of audit events that the routes declare.

import { type ApiDocument, type Deeds, deedsOf } from "../lib/audit";
import { BASE, HEADERS } from "./client";

const TIMEOUT_MS = 10_000;

let known: Deeds | undefined;

/** Reads the OpenAPI document once. Without it, events are worded by their paths alone. */
export async function readDeeds(): Promise<Deeds> {
  known ??= await fetch(`${BASE}/openapi.json`, { headers: HEADERS, signal: AbortSignal.timeout(TIMEOUT_MS) })
    .then(async (response) => deedsOf((await response.json()) as ApiDocument))
    .catch(() => undefined);
  return known ?? {};
}
