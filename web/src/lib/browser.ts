// State that belongs to the browser: the theme, the clock, whether the tab is watched, and the URL's parameters.

import { useEffect, useState } from "react";
import { useSearch } from "wouter";
import { navigate } from "wouter/use-browser-location";
import { Store } from "./store";

export type Theme = "auto" | "light" | "dark";

const THEME_KEY = "cairn.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function storedTheme(): Theme {
  try {
    const theme = localStorage.getItem(THEME_KEY);
    return theme === "light" || theme === "dark" ? theme : "auto";
  } catch {
    return "auto";
  }
}

export const theme = new Store<Theme>(storedTheme());
export const isDark = new Store(false);

function applyTheme(): void {
  const dark = theme.get() === "auto" ? prefersDark.matches : theme.get() === "dark";
  document.documentElement.dataset.theme = dark ? "dark" : "light";
  isDark.set(dark);
}

export function setTheme(choice: Theme): void {
  theme.set(choice);
  applyTheme();
  try {
    localStorage.setItem(THEME_KEY, choice);
  } catch {
    // Without storage the choice lasts until the page is loaded again.
  }
}

prefersDark.addEventListener("change", applyTheme);
applyTheme();

export const isVisible = new Store(!document.hidden);
document.addEventListener("visibilitychange", () => isVisible.set(!document.hidden));

export const hasFocus = new Store(document.hasFocus());
addEventListener("focus", () => hasFocus.set(true));
addEventListener("blur", () => hasFocus.set(false));

export const windowWidth = new Store(innerWidth);
addEventListener("resize", () => windowWidth.set(innerWidth));

/** Unix seconds, for ages such as "5 min ago". */
export const clock = new Store(Date.now() / 1000);
setInterval(() => clock.set(Date.now() / 1000), 5000);

/** Changes parameters of the URL; an empty value removes one. */
export function setParameters(changes: Record<string, string>, { replace = true } = {}): void {
  const parameters = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(changes)) {
    if (value) parameters.set(name, value);
    else parameters.delete(name);
  }
  const search = parameters.toString();
  navigate(location.pathname + (search && `?${search}`), { replace });
}

/** A parameter of the URL, or the empty string. */
export function useParameter(name: string): string {
  // The hook only subscribes. It decodes its result, so a second decoding would misread a % in a value.
  useSearch();
  return new URLSearchParams(location.search).get(name) ?? "";
}

/** A parameter of the URL that has one of a few values. The first is the default. */
export function useChoice<T extends string>(name: string, choices: readonly [T, ...T[]]): [T, (value: T) => void] {
  const text = useParameter(name);
  const value = choices.find((choice) => choice === text) ?? choices[0];
  return [value, (choice) => setParameters({ [name]: choice === choices[0] ? "" : choice })];
}

/** `value`, once it has stayed the same for `delayMs`. */
export function useSettled<T>(value: T, delayMs: number): T {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), delayMs);
    return () => clearTimeout(timer);
  }, [value, delayMs]);
  return settled;
}
