// What surrounds every page: the header, the tree, warnings and the task panel.
import "./shell.css";

import { useComputed } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";

import { narrow } from "../state/preferences.js";
import { loaded } from "../state/resources.js";
import { route } from "../state/router.js";
import { TaskPanel } from "../tasks/panel.js";
import { Banners } from "./banners.js";
import { loadGuestMenu } from "./guest-menu.js";
import { Header } from "./header.js";
import { CurrentPage } from "./pages.js";
import { searchShortcut } from "./search.js";
import { Tree } from "./tree.js";

/** The whole UI of a logged-in user. A console in its own window has no frame. */
export function Frame() {
  const [treeOpen, setTreeOpen] = useState(false);
  const isBare = useComputed(() => route.value.kind === "console").value;
  useEffect(() => route.subscribe(() => setTreeOpen(false)), []);
  useEffect(() => {
    if (isBare) return;
    addEventListener("keydown", searchShortcut);
    return () => removeEventListener("keydown", searchShortcut);
  }, [isBare]);
  useEffect(() => {
    if (loaded.value && !isBare) void loadGuestMenu();
  }, [loaded.value, isBare]);

  const showsTree = !narrow.value || treeOpen;
  const main = (
    <main id="main" tabIndex={-1} inert={narrow.value && treeOpen}>
      <Banners />
      <CurrentPage />
    </main>
  );
  if (isBare) return main;
  return (
    <div class="frame">
      <button type="button" class="button skip" onClick={() => document.getElementById("main")?.focus()}>
        Skip to content
      </button>
      <Header treeOpen={treeOpen} toggleTree={() => setTreeOpen(!treeOpen)} />
      {showsTree && (
        <nav class="sidebar" aria-label="Resources">
          <Tree />
        </nav>
      )}
      {main}
      <TaskPanel />
    </div>
  );
}
