//! The plugins that need no particular kernel, linked into one executable. The others are tested in `integration/nodes/kernel`.

mod dir;
mod rbd;
mod support;
