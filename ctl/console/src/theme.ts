import { effect, signal } from "@preact/signals";

const KEY = "dray-theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const preferred = () => localStorage.getItem(KEY) ?? (system.matches ? "dark" : "light");

export const theme = signal(preferred());

export function toggleTheme() {
  theme.value = theme.value === "dark" ? "light" : "dark";
  localStorage.setItem(KEY, theme.value);
}

/** Returns a color of the style sheet, for drawing on a canvas. */
export const color = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

system.addEventListener("change", () => (theme.value = preferred()));
effect(() => void (document.documentElement.dataset.theme = theme.value));
