//! The enabled package repositories, as apt itself reads them from its source lists.

use quorate_daemon::Root;
use quorate_proto::system::v1::PackageRepository;

use crate::{Result, packages::apt};

/// One line for each index file. `SOURCESENTRY` is `PATH:NUMBER`.
const FORMAT: &str = "$(SOURCESENTRY)\t$(TARGET_OF)\t$(REPO_URI)\t$(RELEASE)\t$(COMPONENT)";

pub(crate) async fn list(root: &Root) -> Result<Vec<PackageRepository>> {
    let apt = apt(root, "apt-get").args(["indextargets", "--no-release-info", "--format", FORMAT]);
    Ok(parse(&apt.run().await?))
}

fn parse(text: &str) -> Vec<PackageRepository> {
    let mut all = Vec::<PackageRepository>::new();
    for line in text.lines() {
        let [entry, kind, uri, suite, component] = line.split('\t').collect::<Vec<_>>()[..] else { continue };
        let found = PackageRepository {
            file: entry.rsplit_once(':').map_or(entry, |(path, _)| path).into(),
            r#type: kind.into(),
            uri: without_credentials(uri),
            suite: suite.into(),
            components: Vec::new(),
        };
        let is_same =
            |one: &PackageRepository| found == PackageRepository { components: Vec::new(), ..one.clone() };
        let at = all.iter().position(is_same).unwrap_or(all.len());
        if at == all.len() {
            all.push(found);
        }
        // A flat repository has no component, and apt then leaves the variable as it is.
        if !component.starts_with("$(") && !all[at].components.iter().any(|known| known == component) {
            all[at].components.push(component.into());
        }
    }
    all
}

/// An auditor may list the repositories, but must not learn their passwords.
fn without_credentials(uri: &str) -> String {
    match uri.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1))) {
        Some((scheme, rest)) => format!("{scheme}://{rest}"),
        None => uri.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_is_listed_once_and_without_its_password() {
        let line = |component| format!("/a.list:1\tdeb\thttps://u:pw@a.invalid/d/\tstable\t{component}\n");
        let all = parse(
            &(["main", "main", "contrib"].map(line).concat()
                + "/a.list:2\tdeb-src\tcopy:/r/\t./\t$(COMPONENT)\n"),
        );
        let [first, flat] = &all[..] else { panic!("{all:?}") };
        assert_eq!(
            [&first.file, &first.uri, &first.components.join(" ")],
            ["/a.list", "https://a.invalid/d/", "main contrib"]
        );
        assert!(flat.components.is_empty());
    }
}
