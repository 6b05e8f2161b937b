//! The settings of `datacenter.cfg` for downloads: the proxy, the catalog's mirror, and the servers that are trusted with templates.
//!
//! Only root can set them.

use quorate_formats::{datacenter::DatacenterConfig, paths, syntax::text};
use quorate_http::Fetch;

use crate::{Contents, Error};

/// The distributions' servers that have container templates.
const TEMPLATE_SERVERS: [&str; 1] = ["https://cloud-images.ubuntu.com"];
/// The entry of `template_servers` that adds the templates of the Linux Containers project to the catalog.
pub(super) const LXC_TEMPLATES: &str = "https://images.linuxcontainers.org/images";
/// The longest URL, in bytes.
const URL_MAX: usize = 8 << 10;

/// Returns the expected form if the text is no HTTP or HTTPS URL.
pub(super) fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    let is_plain = !url.contains(|letter: char| letter.is_control() || letter.is_whitespace());
    if rest.is_empty() || rest.starts_with('/') || !is_plain || url.len() > URL_MAX {
        return Err(format!(
            "expected http://HOST/PATH or https://HOST/PATH, without blanks and at most {URL_MAX} bytes"
        ));
    }
    Ok(())
}

/// How this cluster reaches servers.
pub(super) struct Servers {
    proxy: Option<String>,
    mirror: Option<String>,
    trusted: Option<String>,
}

impl Servers {
    pub(super) async fn load(contents: &Contents) -> Result<Self, Error> {
        let file = contents.node.store.get(paths::DATACENTER_CFG).await?;
        Ok(Self::parse(&file.map(|file| file.text()).unwrap_or_default()))
    }

    fn parse(text: &str) -> Self {
        let config = DatacenterConfig::parse(text);
        let [proxy, mirror, trusted] = ["http_proxy", "catalog_mirror", "template_servers"]
            .map(|key| config.get(key).map(str::to_owned));
        Self { proxy, mirror, trusted }
    }

    /// A GET request that verifies certificates and stays with HTTPS.
    pub(super) fn fetch<'a>(&'a self, url: &'a str) -> Fetch<'a> {
        Fetch { url, proxy: self.proxy.as_deref(), is_insecure: false, may_downgrade: false }
    }

    /// The URL of the catalog's file `HOST/PATH`.
    pub(super) fn url(&self, location: &str) -> Result<String, Error> {
        let Some(mirror) = &self.mirror else { return Ok(format!("https://{location}")) };
        check_url(mirror).map_err(|reason| self.failed(location, &format!("invalid mirror: {reason}")))?;
        Ok(format!("{}/{location}", mirror.trim_end_matches('/')))
    }

    /// The error for such a file. It omits the mirror's URL, which may have a password.
    pub(super) fn failed(&self, location: &str, reason: &str) -> Error {
        let remedy = match self.mirror {
            Some(_) => "check catalog_mirror in datacenter.cfg",
            None => {
                "check the node's DNS and internet access, or set http_proxy or catalog_mirror in datacenter.cfg"
            }
        };
        Error::CatalogFailed { location: location.to_owned(), reason: format!("{reason}; {remedy}") }
    }

    /// Whether root has opted in to [`LXC_TEMPLATES`].
    pub(super) fn offers_lxc(&self) -> bool {
        self.has_trusted_templates(&format!("{LXC_TEMPLATES}/any"))
    }

    /// Whether a URL names a file below a trusted one. A query, an escape or a dot segment might lead elsewhere.
    pub(super) fn has_trusted_templates(&self, url: &str) -> bool {
        let is_plain = |segment: &str| {
            segment.starts_with(|letter: char| letter.is_ascii_alphanumeric())
                && segment.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.+:~".contains(letter))
        };
        let configured =
            text::list(self.trusted.as_deref().unwrap_or_default()).chain(self.mirror.as_deref());
        let trusted = configured.chain(TEMPLATE_SERVERS).filter(|server| check_url(server).is_ok());
        let mut paths =
            trusted.filter_map(|server| url.strip_prefix(server.trim_end_matches('/'))?.strip_prefix('/'));
        // The directory listings of LXC's server escape the colon in a build's name.
        paths.any(|path| path.replace("%3A", ":").split('/').all(is_plain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_urls_are_accepted() {
        for invalid in [
            "",
            "file:///a",
            "ftp://host/a",
            "-o/a",
            "http://",
            "http:///a",
            "http://host/a\noutput = b",
            "http://host/a b",
        ] {
            assert!(check_url(invalid).is_err(), "{invalid}");
        }
        assert_eq!(check_url("https://user:secret@host:8443/a.iso?b=[1]"), Ok(()));
    }

    #[test]
    fn a_template_is_trusted_only_below_a_listed_url() {
        let servers = Servers::parse(&format!(
            "template_servers: http://a.example/ct/, https://b.example {LXC_TEMPLATES} http://\r\n"
        ));
        assert!(servers.offers_lxc() && !Servers::parse("catalog_mirror: http://nas\n").offers_lxc());
        for url in [
            "http://a.example/ct/debian-12-standard_12.7-1_amd64.tar.zst",
            "https://b.example/c/d.tar",
            "https://images.linuxcontainers.org/images/alpine/3.22/amd64/default/20260101_13%3A00/rootfs.tar.xz",
        ] {
            assert!(servers.has_trusted_templates(url), "{url}");
        }
        for url in [
            "http://a.example/ct2/d.tar",
            "http://a.example/ct/../d.tar",
            "http://a.example/ct/c/%2e%2e/d.tar",
            "http://a.example/ct/get?from=c",
            "http://b.example/d.tar",
            "https://b.example.org/d.tar",
            "https://b.example@c.example/d.tar",
        ] {
            assert!(!servers.has_trusted_templates(url), "{url}");
        }
    }

    #[test]
    fn a_mirror_replaces_every_server_even_if_it_is_invalid() {
        let url = |text: &str| Servers::parse(text).url("host/a").map_err(|error| error.to_string());
        assert_eq!(url("").unwrap(), "https://host/a");
        assert_eq!(url("catalog_mirror: http://nas/m/\n").unwrap(), "http://nas/m/host/a");
        assert!(url("catalog_mirror: nas\n").unwrap_err().contains("invalid mirror"));
    }
}
