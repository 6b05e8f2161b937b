// Makes `dist/`, which is part of gatewayd: one script, one style sheet, the page, its icon, and the licences of what is in them.
//
// `dist/sources` tells from which sources it was made; a test compares it, so that nobody needs Node.js to see that it is old.
import { build } from "esbuild";
import { createHash } from "node:crypto";
import { cpSync, readFileSync, readdirSync, writeFileSync } from "node:fs";

const at = (path) => new URL(path, import.meta.url);
const common = { absWorkingDir: at(".").pathname, outdir: "dist", minify: true, legalComments: "none" };

const { metafile } = await build({
  ...common,
  entryPoints: { app: "src/main.tsx" },
  bundle: true,
  format: "esm",
  target: ["es2022"],
  jsx: "automatic",
  jsxImportSource: "preact",
  metafile: true,
});
await build({ ...common, entryPoints: { app: "src/app.css" } });
for (const file of ["index.html", "icon.svg"]) cpSync(at(`src/${file}`), at(`dist/${file}`));

// Whose code is in the script, and under what conditions: the package's own text, else what its files begin with.
const files = Object.keys(metafile.inputs).filter((path) => path.startsWith("node_modules/"));
const folders = [...new Set(files.map((path) => path.match(/^node_modules\/(@[^/]+\/)?[^/]+/)[0]))].sort();
const licences = folders.map((folder) => {
  const { name, version, license } = JSON.parse(readFileSync(at(`${folder}/package.json`)));
  const file = readdirSync(at(folder)).find((file) => /^licen[cs]e/i.test(file));
  const heads = files.filter((path) => path.startsWith(`${folder}/`)).map((path) => readFileSync(at(path), "utf8").match(/^(\/\/.*\n)*/)[0]);
  const said = new Set(heads.filter((head) => head.includes("Copyright")).map((head) => head.replace(/^\/\/ ?/gm, "").trim()));
  if (!file && !said.size) throw new Error(`${name} comes without its licence`);
  return `${name} ${version} (${license.replace(/^\(|\)$/g, "")})\n\n${file ? readFileSync(at(`${folder}/${file}`), "utf8").trim() : [...said].join("\n\n")}\n`;
});
writeFileSync(at("dist/licences.txt"), licences.join(`\n${"-".repeat(80)}\n\n`));

const protos = readdirSync(at("../../../proto/quorate"), { recursive: true }).filter((name) => name.endsWith(".proto"));
const sources = [...readdirSync(at("src")).map((name) => `src/${name}`), ...protos.map((name) => `../../../proto/quorate/${name}`)];
const hash = createHash("sha256");
for (const name of [...sources, "build.mjs", "package-lock.json"].sort()) hash.update(`${name}\n`).update(readFileSync(at(name)));
writeFileSync(at("dist/sources"), `${hash.digest("hex")}\n`);
