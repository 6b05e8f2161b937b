// Warnings that concern every page: a lost connection, lost quorum, or a daemon that is down.
import { now, silentSince } from "../state/connection.js";
import { trouble } from "../state/live.js";
import { arithmetic, configured, outlook, votes } from "../state/quorum.js";
import { onlineNodes } from "../state/resources.js";
import { href, route } from "../state/router.js";
import { handoverUrl, session } from "../state/session.js";
import { duration } from "../ui/format.js";
import { Notice } from "../ui/parts.js";

const MAX_LINKS = 4;

/** Links that continue the session on other nodes, those that were online first. */
function OtherNodes() {
  const wasOnline = (name: string) => Number(onlineNodes.value.includes(name));
  const others = (configured.value?.nodes ?? []).filter(
    ({ name, gatewayAddress }) => name !== session.value?.node && gatewayAddress,
  );
  others.sort((a, b) => wasOnline(b.name) - wasOnline(a.name));
  return (
    <>
      {others.slice(0, MAX_LINKS).map(({ name, gatewayAddress }) => (
        <a key={`${name} ${route.value.tab}`} class="button small" rel="noreferrer" href={handoverUrl(gatewayAddress)}>
          Continue on {name}
        </a>
      ))}
    </>
  );
}

/** Outside of the live region, which would otherwise be read out every second. */
const Silence = () => <span aria-live="off"> for {duration(now.value - silentSince.value)}</span>;

function Banner() {
  const node = session.value?.node;
  if (silentSince.value) {
    return (
      <Notice tone="bad" actions={<OtherNodes />}>
        <strong>{node} has not responded</strong>
        <Silence />. What you see may be out of date. This page reconnects by itself, and keeps what you have typed.
      </Notice>
    );
  }
  const status = votes.value;
  if (status?.ringPresent && !status.quorate) {
    const isElsewhere = route.value.kind !== "cluster" || !["", "overview"].includes(route.value.tab);
    return (
      <Notice tone="bad" title="No quorum." actions={isElsewhere && <a href={href.cluster("overview")}>What to do</a>}>
        {arithmetic(status)} {outlook(status)}
      </Notice>
    );
  }
  if (!trouble.value) return null;
  return (
    <Notice tone="bad" title={`${node} cannot list the cluster's resources.`} actions={<OtherNodes />}>
      {trouble.value}
    </Notice>
  );
}

/** The most important warning, if there is one. */
export const Banners = () => (
  <div class="banners">
    <Banner />
  </div>
);
