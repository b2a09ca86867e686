// Every view, with its tab, filter and page, has a URL below /ui/.
import { signal } from "@preact/signals";

export const route = signal(new URL(location.href));

export const href = (...parts: string[]) => `/ui/${parts.map(encodeURIComponent).join("/")}`;

/** Returns the parts of the path after /ui/. */
export function segments(): string[] {
  try {
    return route.value.pathname.split("/").slice(2).filter(Boolean).map(decodeURIComponent);
  } catch {
    return ["invalid"];
  }
}

export function navigate(to: string) {
  history.pushState(null, "", to);
  route.value = new URL(location.href);
  scrollTo(0, 0);
  document.querySelector("main")?.focus({ preventScroll: true });
}

export const param = (name: string) => route.value.searchParams.get(name) ?? "";

/** Changes the query string in place. An empty value removes a parameter. */
export function setParams(values: Record<string, string>) {
  const url = new URL(location.href);
  for (const [name, value] of Object.entries(values)) {
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  history.replaceState(null, "", url);
  route.value = url;
}

addEventListener("popstate", () => (route.value = new URL(location.href)));
addEventListener("click", (event) => {
  const link = (event.target as Element).closest("a[href^='/ui/']");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  navigate(link.getAttribute("href")!);
});
