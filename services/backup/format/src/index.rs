//! The files in `index/`, and the table of blobs that they form.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    Fault, Id,
    blob::{Blob, BlobKind},
    from_json, to_json,
};

/// The longest text of an index file. restic stays near 8 MiB.
pub const BYTES_MAX: u64 = 128 << 20;
/// The most blobs of a repository, which take 3.3 GiB.
const BLOBS_MAX: usize = 1 << 26;

/// The content of one pack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// The pack's name.
    pub id: Id,
    /// All its blobs.
    pub blobs: Vec<Blob>,
}

#[derive(Serialize, Deserialize)]
struct File {
    packs: Option<Vec<Pack>>,
}

/// The text of an index file.
#[must_use]
pub fn encode(packs: Vec<Pack>) -> Vec<u8> {
    to_json(&File { packs: Some(packs) })
}

/// The packs in the text of an index file.
///
/// # Errors
/// If it is invalid.
pub fn parse(json: &[u8]) -> Result<Vec<Pack>, Fault> {
    let packs = from_json::<File>(json)?.packs.unwrap_or_default();
    let is_bounded = packs.iter().flat_map(|pack| &pack.blobs).all(Blob::is_bounded);
    if is_bounded { Ok(packs) } else { Err(Fault::invalid("it lists a blob that is too large")) }
}

/// A blob with the number of its pack. It has 52 bytes, so a million chunks take 50 MiB.
#[derive(Debug, Clone, Copy)]
pub struct Location {
    /// The argument for [`Index::pack`].
    pub pack: u32,
    /// The blob.
    pub blob: Blob,
}

/// Collects packs for an [`Index`].
#[derive(Debug, Default)]
pub struct IndexBuilder(Index);

impl IndexBuilder {
    /// Adds a pack.
    ///
    /// # Errors
    /// If the table is full.
    pub fn add(&mut self, pack: &Pack) -> Result<(), Fault> {
        let Index { packs, locations } = &mut self.0;
        if packs.len().max(locations.len() + pack.blobs.len()) > BLOBS_MAX {
            return Err(Fault::invalid(format!("the repository has over {BLOBS_MAX} blobs")));
        }
        locations.extend(pack.blobs.iter().map(|blob| Location { pack: packs.len() as u32, blob: *blob }));
        packs.push(pack.id);
        Ok(())
    }

    /// Sorts the table.
    #[must_use]
    pub fn build(mut self) -> Index {
        self.0.locations.sort_unstable_by_key(|location| order(location.blob.kind, &location.blob.id));
        self.0
    }
}

/// The locations of all blobs.
#[derive(Debug, Default)]
pub struct Index {
    packs: Vec<Id>,
    locations: Vec<Location>,
}

impl Index {
    /// All copies of a blob.
    #[must_use]
    pub fn find(&self, kind: BlobKind, id: &Id) -> &[Location] {
        let (wanted, key) =
            (order(kind, id), |location: &Location| order(location.blob.kind, &location.blob.id));
        let rest = &self.locations[self.locations.partition_point(|location| key(location) < wanted)..];
        &rest[..rest.iter().take_while(|location| key(location) == wanted).count()]
    }

    /// Whether there is a copy of a blob.
    #[must_use]
    pub fn contains(&self, kind: BlobKind, id: &Id) -> bool {
        !self.find(kind, id).is_empty()
    }

    /// The name of a location's pack.
    #[must_use]
    pub fn pack(&self, number: u32) -> Id {
        self.packs[number as usize]
    }

    /// The names of all packs that were added. A name may be repeated.
    #[must_use]
    pub fn packs(&self) -> &[Id] {
        &self.packs
    }

    /// The packs with a blob that another pack also has.
    #[must_use]
    pub fn overlapping_packs(&self) -> BTreeSet<Id> {
        let mut packs = BTreeSet::new();
        for [left, right] in self.locations.array_windows::<2>() {
            let names = [self.pack(left.pack), self.pack(right.pack)];
            if (left.blob.kind, left.blob.id) == (right.blob.kind, right.blob.id) && names[0] != names[1] {
                packs.extend(names);
            }
        }
        packs
    }

    /// Removes the blobs of these packs.
    pub fn exclude(&mut self, packs: &BTreeSet<Id>) {
        self.locations.retain(|location| !packs.contains(&self.packs[location.pack as usize]));
    }
}

/// Integers compare much faster than byte arrays.
fn order(kind: BlobKind, id: &Id) -> (u128, u128, BlobKind) {
    let halves = id.0.as_chunks().0;
    (u128::from_ne_bytes(halves[0]), u128::from_ne_bytes(halves[1]), kind)
}
