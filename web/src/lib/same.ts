// Compares values that came as JSON.

/** True for equal values, whatever the order of their fields. A missing field equals one that is null. */
export function isSame(one: unknown, other: unknown): boolean {
  if (typeof one !== "object" || typeof other !== "object" || one === null || other === null) {
    return (one ?? null) === (other ?? null);
  }
  const left = new Map<string, unknown>(Object.entries(one));
  const right = new Map<string, unknown>(Object.entries(other));
  const names = [...new Set([...left.keys(), ...right.keys()])];
  return Array.isArray(one) === Array.isArray(other) && names.every((name) => isSame(left.get(name), right.get(name)));
}
