// Keeps the keyboard's place when the focused element is moved or removed, which browsers answer by focusing the body.

/** Parts of the page that open above the others, and give the focus back when they close. */
const LAYERS = "[role=dialog], [popover], .logged-out";
/** Parts that take the focus of an element that has left them. */
const REGIONS = "li, .card, [tabindex]";

interface Place {
  layer: Element;
  element: HTMLElement;
  /** The regions around the element, innermost first. They cannot be found once it is removed. */
  regions: HTMLElement[];
}

/** The last focused element of each layer, the latest one last. */
let places: Place[] = [];

function remember(event: FocusEvent): void {
  const element = event.target;
  if (!(element instanceof HTMLElement)) return;
  const layer = element.closest(LAYERS) ?? document.body;
  const regions = event.composedPath().filter((node): node is HTMLElement => {
    return node instanceof HTMLElement && node !== element && node.matches(REGIONS);
  });
  places = [...places.filter((place) => place.layer !== layer && place.layer.isConnected), { layer, element, regions }];
}

function restore(changes: MutationRecord[]): void {
  const last = places.at(-1);
  if (!last || document.activeElement !== document.body) return;
  // After a click on the background, the body has the focus on purpose. Moving an element also counts as its removal.
  const wasRemoved = changes.some(({ removedNodes }) => [...removedNodes].some((node) => node.contains(last.element)));
  if (!wasRemoved && last.element.isConnected) return;
  const place = places.filter(({ layer }) => layer.isConnected).at(-1);
  if (!place) return;
  const region = place.regions.find(({ isConnected }) => isConnected);
  if (place.element.isConnected) place.element.focus({ preventScroll: true });
  else if (region) {
    if (!region.hasAttribute("tabindex")) region.tabIndex = -1;
    region.focus({ preventScroll: true });
  }
}

/** From now on, a moved element keeps the focus, and a removed one passes it to its table, card or view. */
export function keepFocus(): void {
  addEventListener("focusin", remember);
  new MutationObserver(restore).observe(document.body, { childList: true, subtree: true });
}
