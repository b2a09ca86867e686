export const byName = new Intl.Collator("en", { numeric: true }).compare;

const rounded = (value: number) => String(Number(value.toFixed(value < 10 ? 1 : 0)));

export function bytes(count: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), 5);
  return `${rounded(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export const cores = (millis: number) =>
  millis < 1000 ? `${Math.round(millis)}m` : count(Number(rounded(millis / 1000)));
export const percent = (share: number) => `${Math.round(share * 100)}%`;
export const count = (value: number) => value.toLocaleString("en");
export const plural = (value: number, noun: string) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

const UNITS_MS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1, us: 1e-3, ns: 1e-6 };

/** Parses a duration of the API, which may be missing. */
export const toMs = (text = "") =>
  [...text.matchAll(/([\d.]+)(ms|us|ns|[dhms])/g)].reduce(
    (sum, [, n, unit]) => sum + Number(n) * UNITS_MS[unit as "s"],
    0,
  );

export function duration(ms: number): string {
  const unit = (["d", "h", "m", "s"] as const).find((one) => ms >= UNITS_MS[one]) ?? "ms";
  return `${rounded(ms / UNITS_MS[unit])} ${unit === "m" ? "min" : unit}`;
}

export function age(ms: number): string {
  const unit = (["d", "h", "m"] as const).find((one) => ms >= UNITS_MS[one]) ?? "s";
  return `${Math.floor(Math.max(ms, 0) / UNITS_MS[unit])}${unit}`;
}

/** Turns `backOff` into `Back off`. */
export const words = (name = "") =>
  name
    .replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)
    .trim()
    .replace(/^./, (letter) => letter.toUpperCase());

/** Makes escape codes, other control characters and changes of the writing direction visible. */
export const plain = (text = "") =>
  text.replace(/[\0-\b\v-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, (character) =>
    character < " " ? String.fromCharCode(0x2400 + character.charCodeAt(0)) : "\ufffd",
  );

/** Quotes a word for a shell, if it needs that. */
export const quoted = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

export const withoutDigest = (image: string) => image.replace(/@sha256:.*/, "");
