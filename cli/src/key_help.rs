//! The configuration keys in the long help. Every run builds clap's commands several times, so each list is rendered only once.

use std::sync::LazyLock;

use quorate_formats::settings;

pub(crate) static VM: LazyLock<String> = LazyLock::new(|| settings::help(&settings::VM));
pub(crate) static CONTAINER: LazyLock<String> = LazyLock::new(|| settings::help(&settings::CONTAINER));
