// Builds `dist/`, which gatewayd embeds: the page, its script and lazy chunks, one style sheet, and the bundled licenses.
//
// `dist/sources` is a hash of the inputs. A Rust test compares it, so a stale bundle is found without Node.js.
import { createHash } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { build } from "esbuild";

const at = (path) => join(import.meta.dirname, path);
const read = (path) => readFileSync(at(path), "utf8");

const { metafile, outputFiles } = await build({
  absWorkingDir: at("."),
  entryPoints: { app: "src/main.tsx" },
  outdir: "dist",
  bundle: true,
  splitting: true,
  chunkNames: "[name]-[hash]",
  format: "esm",
  target: ["es2022"],
  minify: true,
  legalComments: "none",
  // The hashes depend on the paths of the inputs, which must not depend on where node_modules really is.
  preserveSymlinks: true,
  metafile: true,
  write: false,
});

// app.css has the styles of the lazy chunks too.
const dist = new Map(
  outputFiles
    .map(({ path, contents }) => [basename(path), contents])
    .filter(([name]) => name === "app.css" || name.endsWith(".js")),
);

/** The scripts that `output` needs before it can run. */
function staticImports(output, found = new Set()) {
  for (const { path, kind } of metafile.outputs[output].imports) {
    if (kind === "import-statement" && !found.has(path)) staticImports(path, found.add(path));
  }
  return found;
}

// The browser fetches them in parallel with app.js instead of after it.
const preloads = [...staticImports("dist/app.js")]
  .sort()
  .map((path) => `  <link rel="modulepreload" href="/${basename(path)}" />\n  `);
dist.set("index.html", read("src/index.html").replace("</head>", `${preloads.join("")}</head>`));
dist.set("icon.svg", read("src/icon.svg"));

const inputs = Object.keys(metafile.inputs).filter((path) => path.startsWith("node_modules/"));

/** A package's license files, or else the copyright notices at the top of its bundled files. */
function license(folder) {
  const { name, version, license } = JSON.parse(read(`${folder}/package.json`));
  const named = (directory) =>
    statSync(at(directory), { throwIfNoEntry: false })
      ? readdirSync(at(directory))
          .filter((file) => /^(licen[cs]e|authors)/i.test(file))
          .sort()
          .map((file) => read(`${directory}/${file}`).trim())
      : [];
  const own = inputs.filter((path) => path.startsWith(`${folder}/`));
  // noVNC keeps the full texts in docs/, and includes other projects in vendor/.
  const vendored = new Set(own.flatMap((path) => path.match(/^.*\/vendor\/[^/]+/) ?? []));
  const files = [folder, `${folder}/docs`, ...[...vendored].sort()].flatMap(named);
  const heads = own.map((path) => read(path).match(/^(\/\/.*\r?\n)*/)[0]).filter((head) => head.includes("Copyright"));
  const texts = files.length ? files : [...new Set(heads.map((head) => head.replace(/^\/\/ ?/gm, "").trim()))].sort();
  if (texts.length === 0) throw new Error(`${name} has no license text`);
  return `${name} ${version} (${license.replace(/^\(|\)$/g, "")})\nSource: https://www.npmjs.com/package/${name}/v/${version}\n\n${texts.join("\n\n")}\n`;
}

const folders = new Set(inputs.map((path) => path.match(/^.*node_modules\/(@[^/]+\/)?[^/]+/)[0]));
dist.set(
  "licences.txt",
  [...folders]
    .sort()
    .map(license)
    .join(`\n${"-".repeat(80)}\n\n`),
);

const filesIn = (directory) =>
  readdirSync(at(directory), { recursive: true })
    .map((name) => `${directory}/${name}`)
    .filter((path) => statSync(at(path)).isFile());
const sources = [
  ...filesIn("src").filter((path) => !path.endsWith(".test.ts")),
  ...filesIn("../../../proto/quorate").filter((path) => path.endsWith(".proto")),
  "build.mjs",
  "package-lock.json",
];
const hash = createHash("sha256");
for (const name of sources.sort()) hash.update(`${name}\n`).update(readFileSync(at(name)));
dist.set("sources", `${hash.digest("hex")}\n`);

rmSync(at("dist"), { recursive: true, force: true });
mkdirSync(at("dist"));
for (const [name, contents] of dist) writeFileSync(at(`dist/${name}`), contents);
