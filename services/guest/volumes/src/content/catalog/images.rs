//! The images of the catalog, and the formats in which their servers list builds and checksums. No I/O.
//!
//! A location is a URL without its scheme, so that it can also be appended to a mirror's URL.

use std::{cmp::Reverse, collections::BTreeMap};

use quorate_formats::{content::FileType, syntax::text};
use quorate_proto::guest::v1::CatalogImage;

/// The image server of LXC's `download` template, for the distributions that publish no system container themselves.
const LXC_SERVER: &str = "images.linuxcontainers.org";
/// Its builds, one per line: `DISTRIBUTION;RELEASE;ARCHITECTURE;VARIANT;BUILD;PATH`.
pub(super) const LXC_INDEX: &str = "images.linuxcontainers.org/meta/1.0/index-system";

/// A distribution's name on that server, its title, the variant in Proxmox VE's template names, and its releases before the first
/// update. A release that is not a number is offered only if it is listed as `RELEASE=VERSION`, which omits those in development.
const DISTRIBUTIONS: [[&str; 4]; 8] = [
    ["alpine", "Alpine Linux", "default", "3.22 3.23 3.24"],
    ["almalinux", "AlmaLinux", "default", "9 10"],
    ["archlinux", "Arch Linux", "base", "current="],
    ["centos", "CentOS", "default", "9-Stream=9-stream 10-Stream=10-stream"],
    ["devuan", "Devuan", STANDARD, "daedalus=5.0"],
    ["fedora", "Fedora", "default", "44"],
    ["opensuse", "openSUSE Leap", "default", "16.0"],
    ["rockylinux", "Rocky Linux", "default", "9 10"],
];
/// Scripts expect the extension `.tar.zst` of the templates of this variant.
const STANDARD: &str = "standard";
/// The server of Debian's packages.
pub(super) const DEBIAN_SERVER: &str = "deb.debian.org";
const DEBIAN_RELEASES: [(&str, &str); 2] = [("13", "trixie"), ("12", "bookworm")];
const UBUNTU_RELEASES: [&str; 3] = ["26.04", "24.04", "22.04"];

/// An image and its source.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Image {
    pub(super) listed: CatalogImage,
    /// The location of the two files.
    pub(super) directory: String,
    pub(super) file: String,
    pub(super) checksums: String,
}

/// A name and a version, of which a rolling release has none.
fn versioned(name: &str, separator: &str, version: &str) -> String {
    if version.is_empty() { name.to_owned() } else { [name, version].join(separator) }
}

fn template(os: String, title: String, variant: &str, server: &str) -> CatalogImage {
    let extension = if variant == STANDARD { "zst" } else { "xz" };
    CatalogImage {
        name: format!("{os}-{variant}_latest_amd64.tar.{extension}"),
        section: "system".to_owned(),
        content: FileType::Template.name().to_owned(),
        os,
        title,
        server: server.to_owned(),
        cpu: String::new(),
    }
}

/// The templates that are built from Debian's packages, each with its suite.
pub(super) fn debian() -> [(CatalogImage, &'static str); 2] {
    DEBIAN_RELEASES.map(|(version, suite)| {
        (template(format!("debian-{version}"), format!("Debian {version}"), STANDARD, DEBIAN_SERVER), suite)
    })
}

/// Whether a name is of a distribution whose templates only LXC's server has.
pub(super) fn is_of_lxc(name: &str) -> bool {
    !name.contains("-cloud") && DISTRIBUTIONS.iter().any(|known| name.split('-').next() == Some(known[0]))
}

/// The templates and cloud images on the distributions' own servers, each from the directory with the newest build.
pub(super) fn official() -> Vec<Image> {
    let image = |[id, title, version, cpu]: [&str; 4], directory: &str, file: &str, checksums: &str| {
        let os = versioned(id, "-", version);
        let listed = CatalogImage {
            name: format!("{os}-cloud_latest_amd64.qcow2"),
            section: "cloud".to_owned(),
            content: FileType::Import.name().to_owned(),
            os,
            title: versioned(title, " ", version),
            server: directory.split('/').next().unwrap_or_default().to_owned(),
            cpu: cpu.to_owned(),
        };
        Image { listed, directory: directory.into(), file: file.into(), checksums: checksums.into() }
    };
    // The kernel of `genericcloud` has no driver for a cloud-init CD on SATA.
    let debian = DEBIAN_RELEASES.map(|(version, release)| {
        let directory = format!("cloud.debian.org/images/cloud/{release}/latest");
        let file = format!("debian-{version}-generic-amd64.qcow2");
        image(["debian", "Debian", version, ""], &directory, &file, "SHA512SUMS")
    });
    let ubuntu = UBUNTU_RELEASES.map(|version| {
        let directory = format!("cloud-images.ubuntu.com/releases/{version}/release");
        let file = format!("ubuntu-{version}-server-cloudimg-amd64.img");
        image(["ubuntu", "Ubuntu", version, ""], &directory, &file, "SHA256SUMS")
    });
    let templates = ubuntu.clone().map(|mut image| {
        image.file = image.file.replace(".img", "-root.tar.xz");
        let CatalogImage { os, title, server, .. } = image.listed;
        Image { listed: template(os, title, STANDARD, &server), ..image }
    });
    let enterprise = [("10", "x86-64-v3"), ("9", "x86-64-v2")];
    let alma = enterprise.map(|(version, cpu)| {
        let directory = format!("repo.almalinux.org/almalinux/{version}/cloud/x86_64/images");
        let file = format!("AlmaLinux-{version}-GenericCloud-latest.x86_64.qcow2");
        image(["almalinux", "AlmaLinux", version, cpu], &directory, &file, "CHECKSUM")
    });
    let rocky = enterprise.map(|(version, cpu)| {
        let directory = format!("dl.rockylinux.org/pub/rocky/{version}/images/x86_64");
        let file = format!("Rocky-{version}-GenericCloud-Base.latest.x86_64.qcow2");
        image(["rockylinux", "Rocky Linux", version, cpu], &directory, &file, "CHECKSUM")
    });
    let arch = image(
        ["archlinux", "Arch Linux", "", ""],
        "geo.mirror.pkgbuild.com/images/latest",
        "Arch-Linux-x86_64-cloudimg.qcow2",
        "Arch-Linux-x86_64-cloudimg.qcow2.SHA256",
    );
    templates.into_iter().chain(debian).chain(ubuntu).chain(alma).chain([arch]).chain(rocky).collect()
}

/// The templates before the first update. They name no real build.
pub(super) fn built_in_templates() -> Vec<Image> {
    let lines = DISTRIBUTIONS.iter().flat_map(|[id, _, _, releases]| {
        let names = releases.split(' ').filter_map(|release| release.split('=').next());
        names.map(move |release| format!("{id};{release};amd64;default;0;\n"))
    });
    templates(&lines.collect::<String>())
}

/// The newest build of each known release in [`LXC_INDEX`].
pub(super) fn templates(index: &str) -> Vec<Image> {
    let is_number = |text: &str, separators: &str| {
        (1..=32).contains(&text.len())
            && text.starts_with(|letter: char| letter.is_ascii_digit())
            && text.chars().all(|letter| letter.is_ascii_digit() || separators.contains(letter))
    };
    let mut newest = BTreeMap::new();
    for line in text::lines(index) {
        let fields: Vec<&str> = line.split(';').map(str::trim).collect();
        let [id, release, "amd64", "default", build, _] = fields[..] else { continue };
        let Some(rank) = DISTRIBUTIONS.iter().position(|known| known[0] == id) else { continue };
        let mut named = DISTRIBUTIONS[rank][3].split(' ').filter_map(|known| known.split_once('='));
        let version = named.find(|(name, _)| *name == release).map(|(_, version)| version);
        if let Some(version) = version.or(is_number(release, ".").then_some(release))
            && is_number(build, "_:")
        {
            let numbers: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
            let found = newest.entry((rank, Reverse(numbers), version)).or_insert((build, release));
            *found = (build, release).max(*found);
        }
    }
    let images = newest.into_iter().map(|((rank, _, version), (build, release))| {
        let [id, title, variant, _] = DISTRIBUTIONS[rank];
        let listed =
            template(versioned(id, "-", version), versioned(title, " ", version), variant, LXC_SERVER);
        let directory = format!("{LXC_SERVER}/images/{id}/{release}/amd64/default/{build}");
        Image { listed, directory, file: "rootfs.tar.xz".to_owned(), checksums: "SHA256SUMS".to_owned() }
    });
    images.collect()
}

/// The algorithm and the checksum of a file, from a list in the GNU or the BSD format of cksum(1).
pub(super) fn checksum<'a>(list: &'a str, file: &str) -> Option<(&'static str, &'a str)> {
    text::lines(list).find_map(|line| {
        let (name, digits) = match line.split_whitespace().collect::<Vec<_>>()[..] {
            [digits, name] => (name.trim_start_matches('*'), digits),
            ["SHA256" | "SHA512", name, "=", digits] => (name.strip_prefix('(')?.strip_suffix(')')?, digits),
            _ => return None,
        };
        let algorithm = match digits.len() {
            64 => "sha256",
            128 => "sha512",
            _ => return None,
        };
        let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_hex && name.trim_start_matches("./") == file).then_some((algorithm, digits))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_formats::content::FileId;

    use super::*;

    fn is_storable(image: &Image) -> bool {
        FileId::for_new_file("local", &image.listed.content, &image.listed.name).is_ok()
    }

    #[test]
    fn the_newest_build_of_each_finished_release_is_offered() {
        let index = "\u{feff}alpine;3.9;amd64;default;20260101_13:00;/a/\r\nalpine;3.22;amd64;default;20260101_13:00;/a/\r\n\n\
            devuan;daedalus;amd64;default;20260102_05:24;/a/\ndevuan;daedalus;amd64;default;20260101_05:24;/a/\n\
            devuan;daedalus;arm64;default;20260103_05:24;/a/\ndevuan;daedalus;amd64;cloud;20260103_05:24;/a/\n\
            debian;trixie;amd64;default;20260101_05:24;/a/\n\
            devuan;ceres;amd64;default;20260101_05:24;/a/\narchlinux;current;amd64;default;20260101_04:18;/a/\n";
        let found = templates(index);
        assert_eq!(
            found.iter().map(|image| &image.listed.name).collect::<Vec<_>>(),
            [
                "alpine-3.22-default_latest_amd64.tar.xz",
                "alpine-3.9-default_latest_amd64.tar.xz",
                "archlinux-base_latest_amd64.tar.xz",
                "devuan-5.0-standard_latest_amd64.tar.zst"
            ]
        );
        assert!(found[3].directory.ends_with(".org/images/devuan/daedalus/amd64/default/20260102_05:24"));
    }

    #[test]
    fn every_built_in_release_can_be_stored() {
        let releases = DISTRIBUTIONS.iter().flat_map(|known| known[3].split(' ')).count();
        assert_eq!(built_in_templates().len(), releases);
        assert!(built_in_templates().iter().chain(&official()).all(is_storable));
    }

    proptest! {
        #[test]
        fn an_index_chooses_neither_a_path_nor_an_invalid_name(release in "[0-9./?]{0,4}", build in "[0-9_:./]{0,4}") {
            for image in templates(&format!("alpine;{release};amd64;default;{build};/other/")) {
                prop_assert!(is_storable(&image) && !image.directory.contains("/."));
                prop_assert_eq!(image.directory.split(['/', '?']).count(), 7);
            }
        }

        #[test]
        fn only_a_strong_checksum_of_the_exact_name_counts(digits in "([0-9a-fA-F]{64}){1,2}", noise in ".{0,40}") {
            let others = format!("{noise}\n{}  a.img\n{}  a.img.xz\n", "0".repeat(32), "0".repeat(64));
            prop_assert_eq!(checksum(&others, "a.img"), None);
            let algorithm = format!("sha{}", digits.len() * 4);
            let tagged = format!("{} (a.img) = {digits}", algorithm.to_uppercase());
            for line in [format!("{digits}  a.img"), format!("{digits} *a.img \r\n"), tagged] {
                let list = format!("{others}{line}");
                prop_assert_eq!(checksum(&list, "a.img"), Some((&*algorithm, &*digits)));
            }
        }
    }
}
