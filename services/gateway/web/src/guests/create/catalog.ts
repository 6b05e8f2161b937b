/** The images of the catalog as choices of the creation forms. A chosen one is downloaded before the guest is created. */
import { type CatalogImage, CatalogService } from "../../../gen/quorate/guest/v1/catalog_pb.js";
import { client } from "../../api/client.js";
import { can } from "../../state/permissions.js";
import { runTask } from "../../tasks/start.js";
import { useQuery } from "../../ui/index.js";
import { storagesWith } from "../config/sources.js";
import type { Common } from "./plan.js";

/** An image that can be downloaded. */
export interface Offer {
  /** The value of its option. No volume ID begins with a colon. */
  value: string;
  label: string;
  image: CatalogImage;
  /** The nodes that have a storage for it. */
  nodes: string[];
}

/** The storages on which the user can store a content type, shared ones first. */
const targets = (content: string) =>
  storagesWith(content)
    .filter((one) => can(`/storage/${one.name}`, "Datastore.AllocateTemplate"))
    .sort((a, b) => Number(b.shared) - Number(a.shared));

const targetOf = ({ image }: Offer, node: string) => targets(image.content).find((one) => one.node === node)?.name;

/** The offers of a content type; undefined while they load. Listing them contacts no server. */
export function useOffers(content: string): Offer[] | undefined {
  const listed = useQuery((signal) => client(CatalogService).listCatalog({}, { signal, timeoutMs: 5000 }), []);
  const nodes = [...new Set(targets(content).map((one) => one.node))];
  if (listed.loading) return undefined;
  return (listed.data?.images ?? [])
    .filter((image) => image.content === content && nodes.length > 0)
    .map((image) => ({ value: `:${image.name}`, label: `${image.title} (download)`, image, nodes }));
}

/** What choosing an offer does. */
export const hintOf = (offer: Offer, node: string) =>
  `Downloaded from ${offer.image.server} to ${targetOf(offer, node) ?? "a storage"} and verified, unless it is already there.`;

/** Shown while a creation with a download runs. */
export const DOWNLOADING = "Downloading the image, then creating the guest. Keep this browser tab open.";

/** Downloads the chosen offer, if there is one, and returns the values with its volume. */
export async function withDownload<V extends Common>(values: V, offer: Offer | undefined): Promise<V> {
  if (!offer) return values;
  const [{ name, title, content }, storage] = [offer.image, targetOf(offer, values.node)];
  await runTask(`Download ${title}`, (options) =>
    client(CatalogService, values.node).downloadImage({ storage, name }, options),
  );
  return { ...values, image: `${storage}:${content}/${name}` };
}
