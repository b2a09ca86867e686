// Bundles the console into target/share/dray/console, where the binaries in target/PROFILE look for it.
import { build } from "esbuild";
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, resolve } from "node:path";
import { gzipSync } from "node:zlib";

const FIRST_SCREEN_BYTES_MAX = 250_000;
const outdir = resolve("../..", process.env.CARGO_TARGET_DIR ?? "target", "share/dray/console");

rmSync(outdir, { recursive: true, force: true });
const { metafile } = await build({
  entryPoints: ["src/main.tsx", "src/style.css", "src/icon.svg"],
  entryNames: "[name]-[hash]",
  loader: { ".svg": "copy" },
  outdir,
  bundle: true,
  splitting: true,
  format: "esm",
  minify: true,
  target: "es2022",
  metafile: true,
});

const files = readdirSync(outdir);
const page = readFileSync("src/index.html", "utf8").replace(
  /\/ui\/assets\/(\w+)/g,
  (_, name) => "/ui/assets/" + files.find((file) => file.startsWith(`${name}-`)).replace(/\..*/, ""),
);
writeFileSync(`${outdir}/index.html`, page);

// The licenses of the bundled packages require their notices to go with them.
const packages = new Set(
  Object.keys(metafile.inputs).flatMap((path) => path.match(/^node_modules\/(@.*?\/)?[^/]+/)?.[0] ?? []),
);
const notices = [...packages].map((dir) => `${basename(dir)}\n\n${readFileSync(`${dir}/LICENSE`, "utf8")}`);
writeFileSync(`${outdir}/third-party.txt`, notices.join("\n\n"));

const imported = (path) => [
  path,
  ...metafile.outputs[path].imports
    .filter(({ kind }) => kind === "import-statement")
    .flatMap((one) => imported(one.path)),
];
const first = new Set(
  Object.keys(metafile.outputs)
    .filter((path) => page.includes(basename(path)))
    .flatMap(imported),
);
const bytes = [...first].reduce((sum, path) => sum + gzipSync(readFileSync(path)).length, 0);
console.log(`built the console in ${outdir}; its first screen has ${Math.round(bytes / 1000)} kB, compressed`);
if (bytes > FIRST_SCREEN_BYTES_MAX) throw new Error("the first screen is too large");
