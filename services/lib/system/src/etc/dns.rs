//! `/etc/resolv.conf`. Source: resolv.conf(5).

use std::path::Path;

use quorate_formats::resolv_conf::{PATH, Resolver, is_domain, is_nameserver};
use quorate_proto::system::v1::{GetDnsResponse, SetDnsRequest};

use crate::{Error, Result};

pub(crate) fn get(root: &Path) -> Result<GetDnsResponse> {
    let Resolver { nameservers, search } = Resolver::parse(&super::read(root, PATH)?);
    Ok(GetDnsResponse { search, servers: nameservers })
}

pub(crate) fn set(root: &Path, SetDnsRequest { search, servers }: &SetDnsRequest) -> Result<()> {
    if search.len() > 32 || !search.iter().all(|domain| is_domain(domain)) {
        return Err(Error::Invalid("search", "expected at most 32 domain names".to_owned()));
    }
    if servers.len() > 3 || !servers.iter().all(|server| is_nameserver(server)) {
        return Err(Error::Invalid("servers", "expected at most three IP addresses".to_owned()));
    }
    let old = super::read(root, PATH)?;
    let kept = old
        .lines()
        .filter(|line| !matches!(line.split_whitespace().next(), Some("search" | "domain" | "nameserver")));
    let mut text: String = kept.flat_map(|line| [line, "\n"]).collect();
    text.extend((!search.is_empty()).then(|| format!("search {}\n", search.join(" "))));
    text.extend(servers.iter().map(|server| format!("nameserver {server}\n")));
    super::write(root, PATH, &text)
}
