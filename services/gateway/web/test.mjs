// Runs the `*.test.ts` files in `src/` with Node's test runner. They are bundled first, as Node.js 20 cannot run TypeScript.
import { spawnSync } from "node:child_process";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

const src = fileURLToPath(new URL("src", import.meta.url));
const pattern = process.argv[2] ?? "";
const tests = readdirSync(src, { recursive: true }).filter(
  (name) => name.endsWith(".test.ts") && name.includes(pattern),
);
if (tests.length === 0) throw new Error(`no test file matches '${pattern}'`);

const outdir = mkdtempSync(join(tmpdir(), "quorate-web-"));
try {
  await build({
    absWorkingDir: src,
    entryPoints: tests,
    outdir,
    outbase: src,
    outExtension: { ".js": ".mjs" },
    bundle: true,
    platform: "node",
    format: "esm",
    sourcemap: "inline",
  });
  const files = tests.map((name) => join(outdir, name.replace(/\.ts$/, ".mjs")));
  process.exitCode =
    spawnSync(process.execPath, ["--enable-source-maps", "--test", ...files], { stdio: "inherit" }).status ?? 1;
} finally {
  rmSync(outdir, { recursive: true });
}
