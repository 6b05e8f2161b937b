/** Settings that appear in several views. */
import { checkTags, tagsOf } from "./checks.js";
import { choices } from "./inputs.js";
import { type Setting, simple } from "./settings.js";

/** The values of a VM's `ostype`. */
export const OS_TYPES = choices({
  l26: "Linux",
  win11: "Windows 11, Server 2022 and 2025",
  win10: "Windows 10, Server 2016 and 2019",
  win8: "Windows 8, Server 2012",
  win7: "Windows 7, Server 2008 R2",
  solaris: "Solaris",
  other: "Other",
});

/** A guest's tags. */
export const TAGS = simple(
  {
    key: "tags",
    label: "Tags",
    placeholder: "production web",
    hint: "Separate tags with spaces.",
    decode: (stored) => tagsOf(stored).join(" "),
    encode: (text) => tagsOf(text).join(";"),
    check: checkTags,
  },
  "None",
);

/** A guest's notes. */
export const NOTES: Setting = { ...simple({ key: "description", label: "Notes", type: "lines" }), draft: true };

/** The resolver of a container, or of a VM with cloud-init. */
export const DNS = [
  simple(
    { key: "nameserver", label: "DNS servers", placeholder: "As the node", hint: "Separate addresses with spaces." },
    "As the node",
  ),
  simple({ key: "searchdomain", label: "DNS search domains", placeholder: "As the node" }, "As the node"),
];
