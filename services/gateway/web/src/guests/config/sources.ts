/** What the nodes offer to a guest: storages, images and bridges. */
import { ContentService } from "../../../gen/quorate/guest/v1/storage_pb.js";
import { type StorageResource, StorageResource_State, UsageService } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { errorText } from "../../api/errors.js";
import { can, mayActAsRoot } from "../../state/permissions.js";
import { storages } from "../../state/resources.js";
import { bytes, useQuery } from "../../ui/index.js";
import type { Choice } from "./inputs.js";
import { fileOf, storageOf } from "./model.js";

const free = (storage: StorageResource) => Number(storage.totalBytes - storage.usedBytes);

/** The available storages of all nodes that take one of these content types. */
export const storagesWith = (...contents: string[]) =>
  storages.value.filter(
    (one) => one.state === StorageResource_State.AVAILABLE && contents.some((type) => one.content.includes(type)),
  );

/**
 * The storages of a node on which the user can allocate a disk, best first: those with room for `size` bytes, then
 * shared ones, which let the guest migrate and fail over, then by free space.
 */
export function diskStorages(node: string, container: boolean, size = 0): Choice[] {
  const rank = (one: StorageResource) => 2 * Number(free(one) >= size) + Number(one.shared);
  return storagesWith("images", container ? "rootdir" : "images")
    .filter((one) => one.node === node && can(`/storage/${one.name}`, "Datastore.AllocateSpace"))
    .sort((a, b) => rank(b) - rank(a) || free(b) - free(a))
    .map((one) => ({
      value: one.name,
      label: `${one.name} (${one.shared ? "shared, " : ""}${bytes(free(one))} free)`,
    }));
}

/** Whether a storage keeps disks as files, which need qcow2 for snapshots. */
export const holdsFiles = (name: string) =>
  storages.value.some((one) => one.name === name && ["dir", "nfs", "cifs", "cephfs"].includes(one.type));

/** The `format` of a new disk on a storage: one that allows snapshots. */
export const formatOn = (name: string) => (holdsFiles(name) ? "qcow2" : "");

/** An ISO image, a disk image or a container template. */
export interface Image {
  volume: string;
  content: string;
  size: number;
  /** Modification time in seconds. */
  modified: number;
  /** The nodes that can read it. */
  nodes: string[];
}

/** The images of some content types, newest first, and a sentence on each storage that could not be listed. */
export function useImages(contents: string[], node?: string) {
  const usable = storagesWith(...contents).filter((one) => !node || one.node === node);
  const places = new Map<string, StorageResource[]>();
  for (const one of usable) {
    const place = one.shared ? one.name : `${one.node}/${one.name}`;
    places.set(place, [...(places.get(place) ?? []), one]);
  }
  const load = async (signal: AbortSignal) => {
    const images = new Map<string, Image>();
    const failures: string[] = [];
    const list = async (all: StorageResource[], storage: StorageResource, content: string) => {
      try {
        const request = { storage: storage.name, content };
        const response = await client(ContentService, storage.node).listContent(request, { signal, timeoutMs: 20_000 });
        for (const { volumeId: volume, sizeBytes, modified } of response.contents) {
          const nodes = [...(images.get(volume)?.nodes ?? []), ...all.map((one) => one.node)].sort();
          const seconds = Number(modified?.seconds ?? 0);
          images.set(volume, { volume, content, size: Number(sizeBytes), modified: seconds, nodes });
        }
      } catch (error) {
        failures.push(`Cannot list ${storage.name} on ${storage.node}: ${errorText(error)}`);
      }
    };
    await Promise.all(
      [...places.values()].flatMap((all) => {
        const [first] = all;
        return contents.map((content) => first?.content.includes(content) && list(all, first, content));
      }),
    );
    return { images: [...images.values()].sort((a, b) => b.modified - a.modified), failures };
  };
  return useQuery(load, [contents.join(), usable.map((one) => `${one.node}/${one.name}`).join()]);
}

/** The sizes in bytes of a guest's volumes, by volume ID. Those on a storage that cannot be listed are missing. */
export function useVolumeSizes({ vmid, node }: { vmid: number; node: string }, volumes: string[]) {
  const load = async (signal: AbortSignal) => {
    const lists = await Promise.allSettled(
      [...new Set(volumes.map(storageOf))].map((storage) =>
        client(ContentService, node).listContent({ storage, vmid }, { signal }),
      ),
    );
    const contents = lists.flatMap((list) => (list.status === "fulfilled" ? list.value.contents : []));
    return new Map(contents.map(({ volumeId, sizeBytes }) => [volumeId, Number(sizeBytes)]));
  };
  return useQuery(load, [vmid, node, volumes.join()]).data;
}

/** Whether an image can fill a disk. Cloud images that end in `.img` may be stored among the ISO images. */
export const isDiskImage = (image: Image) =>
  image.content === "import" ? !/\.ov[af]$/i.test(image.volume) : /\.img$/i.test(image.volume);

/** The names of the bridges of a node that the user may use, `vmbr*` first. */
export async function loadBridges(node: string, signal?: AbortSignal): Promise<string[]> {
  const { bridges } = await client(UsageService, node).listBridges({}, { signal });
  const names = bridges.map((bridge) => bridge.name);
  return [...names.filter((name) => name.startsWith("vmbr")), ...names.filter((name) => !name.startsWith("vmbr"))];
}

/** `loadBridges` as a query. */
export const useBridges = (node: string) =>
  useQuery((signal) => loadBridges(node, signal), [node], { enabled: node !== "" });

/** An image as an option: its name, storage and size. */
export const imageChoice = ({ volume, size }: Image, place = storageOf(volume)): Choice => ({
  value: volume,
  label: `${fileOf(volume)} (${place}, ${bytes(size)})`,
});

/** Whether the user can upload a content type to a storage of a node. */
export const mayUpload = (node: string, content: string) =>
  (content !== "vztmpl" || mayActAsRoot()) &&
  storagesWith(content).some((one) => one.node === node && can(`/storage/${one.name}`, "Datastore.AllocateTemplate"));

/** Whether the user may create a NIC without a bridge, which reaches whatever the node reaches. */
export const mayUseNat = () => can("/", "Sys.AccessNetwork");
