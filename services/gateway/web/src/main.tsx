// The entry point. The kit's styles come first, so that those of features can override them.
import "./ui/base.css";
import "./ui/parts.css";
import "./ui/controls.css";
import "./ui/form.css";
import "./ui/overlay.css";
import "./ui/table.css";
import "./state/theme.js";

import { render } from "preact";

import { Frame } from "./shell/frame.js";
import { Overview } from "./shell/routes.js";
import { watchCluster } from "./state/live.js";
import { route } from "./state/router.js";
import { beginSession, lastUser, session, whileLoggedIn } from "./state/session.js";
import { watchTasks } from "./tasks/store.js";
import { Dialogs } from "./ui/dialog.js";
import { keepFocus } from "./ui/focus.js";
import { Loading, lazy } from "./ui/states.js";
import { Toasts } from "./ui/toast.js";

const Login = lazy(() => import("./login/login.js").then((module) => module.Login));

/** When a session expires, the app stays mounted behind the login, so that nothing typed is lost. */
function App() {
  const current = session.value;
  return (
    <>
      {lastUser.value && (
        <div class="app" hidden={!current}>
          <Frame />
          <Dialogs />
          <Toasts />
        </div>
      )}
      {current === undefined && <Loading />}
      {current === null && (
        <div class="logged-out" data-a11y-dialog-ignore-focus-trap>
          <Login />
        </div>
      )}
    </>
  );
}

keepFocus();
whileLoggedIn(watchCluster);
whileLoggedIn(watchTasks);
void beginSession();
// Its code downloads while the session and the resources are read, instead of after them.
if (route.value.kind === "cluster" && ["", "overview"].includes(route.value.tab)) Overview.preload();
render(<App />, document.getElementById("page") ?? document.body);
