//! The settings of `jobs.cfg`.

use super::schema::{
    Schema, SectionSchema, Support,
    Values::{Any, Boolean, False, Form, Integer, OneOf, Other, Prefix},
    ignored, implemented,
};
use crate::jobs::{self, calendar::CalendarEvent, retention::KeepCounts};

/// `jobs.cfg`. A job with a rejected setting does not run.
pub static JOBS: SectionSchema = SectionSchema {
    path: crate::paths::JOBS_CFG,
    disabled_by: Some(("enabled", False)),
    types: &[
        implemented("vzdump", Any, "a backup job"),
        implemented(
            "realm-sync",
            Any,
            "synchronizes its `realm`; it has `schedule`, `enabled`, `comment` and the options of `pveum realm sync`",
        ),
    ],
    keys: Schema {
        rows: &[
            implemented(
                "schedule",
                Form("a calendar event", |text| text.parse::<CalendarEvent>().is_ok()),
                "when the job runs",
            ),
            implemented("enabled", Boolean, "0: the job does not run"),
            implemented("repeat-missed", Boolean, "one missed run is made up for"),
            implemented("comment", Any, "stored and shown"),
            implemented("all", Boolean, "selects every guest"),
            implemented(
                "vmid exclude",
                Form("a list of VMIDs", |text| jobs::vmids(text).is_some()),
                "selects these guests, or all others",
            ),
            implemented("pool", Any, "selects the guests of this pool in user.cfg"),
            implemented("node", Any, "only guests on this node are selected"),
            implemented("storage", Any, "the storage for the archives"),
            implemented("dumpdir", Prefix("/"), "the directory for the archives"),
            implemented("mode", OneOf("snapshot suspend stop"), "as in vzdump"),
            implemented("compress", OneOf("0 1 gzip lzo zstd"), "as in vzdump; the default is zstd"),
            implemented("bwlimit", Integer, "KiB/s"),
            implemented("lockwait", Integer, "minutes to wait for a locked guest"),
            implemented("stopwait", Integer, "minutes to wait for a shutdown"),
            implemented(
                "prune-backups",
                Form("keep-last=N and other counts, or keep-all=1", |text| {
                    text.parse::<KeepCounts>().is_ok()
                }),
                "the retention, instead of the storage's",
            ),
            implemented("maxfiles", Integer, "the older form of keep-last"),
            implemented("remove", Boolean, "0: nothing is pruned"),
            implemented("protected", Boolean, "the archives are never pruned"),
            implemented("notes-template", Any, "the notes of the archives"),
            implemented("script", Prefix("/"), "the hook script; reserved for root"),
            implemented("exclude-path", Any, "a pattern for files of containers to omit; may be repeated"),
            implemented("stdexcludes", OneOf("1"), "the temporary files of containers are omitted"),
            implemented("stdexcludes", Boolean, "0: they are backed up"),
            ignored("stdexcludes", Other, "the temporary files of containers are omitted"),
            implemented("mailto", Any, "addresses or users that get the result through sendmail"),
            implemented("mailnotification", OneOf("always failure"), "when mailto gets the result"),
            ignored("mailnotification", Other, "mailto gets every result"),
            implemented(
                "notification-mode",
                OneOf("auto legacy-sendmail notification-system none"),
                "whether the result goes to mailto or to the matchers; auto: to mailto if it is set",
            ),
            ignored("notification-mode", Other, "the mode is auto"),
            ignored("notification-policy notification-target", Any, "use a matcher in notifications.cfg"),
            implemented("fleecing", OneOf("0 enabled=0"), "the default"),
            ignored(
                "fleecing",
                Other,
                "a running VM's old blocks are always copied to the storage of its disk",
            ),
            ignored("tmpdir", Any, "temporary data is stored beside the volumes or the archive"),
            ignored(
                "ionice zstd pigz performance pbs-change-detection-mode quiet",
                Any,
                "this tuning has no effect",
            ),
        ],
        unknown: Support::Ignored,
        invalid: Support::Rejected,
    },
};
