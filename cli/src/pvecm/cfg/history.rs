//! `pvecm cfg history`: the versions of a file.

use super::version::{self, Version};
use crate::{
    client::Client,
    error::Error,
    output::{Output, tabulate},
};

/// List the versions of a file, newest first, with time, author and kind of change.
///
/// Also works for deleted files. WRITER is the ID of the node that wrote the version. CALLER is the client that requested
/// it: a user, an API token, a local process as user@unix:pid/uid, or node:NAME. SIZE is - if this node does not have the
/// content; another node may still have it. Works without quorum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg history storage.cfg
  pvecm cfg history nodes/hp1/qemu-server/100.conf --limit 5
  pvecm cfg history storage.cfg --before 1200")]
pub(crate) struct Args {
    /// Path of the file
    #[arg(value_name = "PATH")]
    path: String,
    /// Maximum number of versions, up to 1000 [default: 100]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = crate::number::positive, default_value = "100", hide_default_value = true)]
    limit: u32,
    /// List only versions older than this one
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = crate::number::version, default_value = "0", hide_default_value = true)]
    before: u64,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let versions = version::list(client, &args.path, args.limit, args.before).await?;
    let versions: Vec<Version> = versions.into_iter().map(Version::from).collect();
    out.answer(&versions, || table(&versions, &args.path))
}

fn table(versions: &[Version], asked: &str) -> String {
    let rows = versions.iter().map(|version| version.row(asked));
    tabulate(&["VERSION", "TIME", "WRITER", "CALLER", "SIZE", "WHAT", ""], rows)
}

#[cfg(test)]
mod tests {
    use quorate_proto::config::v1::{FileVersion, file_version::Kind};

    use super::*;

    #[test]
    fn each_version_is_a_line_and_a_content_that_is_not_here_has_no_size() {
        let version = |version, kind: Kind, content_kept| FileVersion {
            version,
            path: "a".to_owned(),
            kind: kind.into(),
            other_path: if kind == Kind::MovedHere { "a.tmp".to_owned() } else { String::new() },
            writer: 2,
            caller: "root@unix:7/0".to_owned(),
            size: 12,
            content_kept,
            ..FileVersion::default()
        };
        let versions =
            [version(9, Kind::MovedHere, true), version(4, Kind::Written, false)].map(Version::from);
        let text = table(&versions, "a");
        let expected = "\
VERSION  TIME  WRITER  CALLER         SIZE  WHAT
9        -     2       root@unix:7/0  12    moved here from a.tmp
4        -     2       root@unix:7/0  -     written
";
        assert_eq!(text, expected);
    }
}
