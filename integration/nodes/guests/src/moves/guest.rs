//! The guests: their images, what they print, and what must lie on their disks.
//!
//! A guest that runs is the boot sector of `data/guest.S` with its parameters set: it fills some memory and checks it for ever, writes
//! a record to a ring on its disk with each line that it prints, and prints the number of the last one that the disk acknowledged.
//! All nodes are on one machine, so both QEMUs append to one file: what a guest prints must be one row, wherever it runs.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use super::plan::Guest;

const CODE: &[u8] = include_bytes!("../../data/guest.bin");
/// Where the parameters are in it, and what they are: see `data/guest.S`.
const PARAMETERS: u64 = 4;
/// Memory that it fills, in pages of 4 KiB.
const PAGES: u32 = 12 << 8;
/// Pages that it changes in each of 18 ticks a second.
const RATE: u32 = 40;
const SECTOR: usize = 512;
/// First sector of the ring, and how many it has.
const RING: (u32, u32) = (128, 1024);
/// Where bytes begin that nobody changes.
const PAYLOAD: u64 = 1 << 20;

/// Writes a guest and its payload to a disk that was made.
///
/// # Errors
/// What the operating system says.
pub fn install(disk: &Path, guest: Guest) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(disk)?;
    file.write_all_at(CODE, 0)?;
    let parameters = [0x0020_0000, PAGES, RATE, RING.0, RING.1, 1, guest.vmid(), 2_u32];
    file.write_all_at(&parameters.map(u32::to_le_bytes).concat(), PARAMETERS)?;
    let length = file.metadata()?.len().saturating_sub(PAYLOAD);
    file.write_all_at(&payload(guest, length), PAYLOAD)
}

/// Bytes without any pattern.
fn payload(guest: Guest, length: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(length).expect("a small disk")];
    ChaCha8Rng::seed_from_u64(guest.vmid().into()).fill_bytes(&mut bytes);
    bytes
}

/// What is wrong with a disk: its payload, or a record that the guest saw acknowledged.
///
/// # Errors
/// What the operating system says.
pub fn examine(disk: &Path, guest: Guest, acknowledged: u32) -> io::Result<Option<String>> {
    let bytes = fs::read(disk)?;
    let begin = usize::try_from(PAYLOAD).expect("small");
    let wanted = payload(guest, (bytes.len().saturating_sub(begin)) as u64);
    if let Some(at) = bytes[begin..].iter().zip(&wanted).position(|(found, wanted)| found != wanted) {
        return Ok(Some(format!("byte {} of {} differs", begin + at, disk.display())));
    }
    let oldest = acknowledged.saturating_sub(RING.1 - 1).max(1);
    let missing = (oldest..=acknowledged).find(|count| !is_recorded(&bytes, guest, *count));
    Ok(missing.map(|count| format!("record {count} of {acknowledged} is not on {}", disk.display())))
}

/// Whether a record is in its place, or one that came later.
fn is_recorded(disk: &[u8], guest: Guest, count: u32) -> bool {
    let at = (RING.0 + count % RING.1) as usize * SECTOR;
    let word = |index: usize| {
        let bytes = disk.get(at + 4 * index..at + 4 * index + 4)?;
        Some(u32::from_le_bytes(bytes.try_into().ok()?))
    };
    let (Some(found), Some(inverse), Some(id)) = (word(0), word(1), word(2)) else { return false };
    found == !inverse && id == guest.vmid() && found >= count && (found - count).is_multiple_of(RING.1)
}

/// What a guest has printed since somebody looked last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Printed {
    /// Lines with a number.
    pub lines: u32,
    /// How often it was started anew.
    pub boots: u32,
    /// Two numbers that do not follow each other: something was lost, repeated, or printed by two.
    pub gap: Option<(u32, u32)>,
    /// It found an error in its memory or with its disk.
    pub errors: bool,
}

impl Printed {
    fn add(&mut self, more: &Self) {
        self.lines += more.lines;
        self.boots += more.boots;
        self.gap = self.gap.or(more.gap);
        self.errors |= more.errors;
    }
}

/// Reads what a guest prints, as it goes on.
#[derive(Debug, Clone)]
pub struct Console {
    path: PathBuf,
    offset: u64,
    /// The last number; `None` after a start.
    last: Option<u32>,
    /// The last record that the disk acknowledged since the last start.
    pub acknowledged: u32,
    /// The highest record that the disk acknowledged since any start.
    pub highest: u32,
    /// The first number that was printed again after its acknowledgement. A guest with `p_resume` has then lost that record.
    pub repeated: Option<u32>,
    /// Since [`Console::forget`].
    pub printed: Printed,
}

impl Console {
    /// Of a file that need not be there yet.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            offset: 0,
            last: None,
            acknowledged: 0,
            highest: 0,
            repeated: None,
            printed: Printed::default(),
        }
    }

    /// What was printed until now is done with.
    pub fn forget(&mut self) {
        self.printed = Printed::default();
    }

    /// Reads on; gives how many lines there were.
    ///
    /// # Errors
    /// What the operating system says, but for a file that is not there.
    pub fn read(&mut self) -> io::Result<u32> {
        let mut text = Vec::new();
        match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            file => {
                let mut file = file?;
                file.seek(SeekFrom::Start(self.offset))?;
                file.read_to_end(&mut text)?;
            }
        }
        let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        self.offset += whole as u64;
        let seen = self.take(&String::from_utf8_lossy(&text[..whole]));
        self.printed.add(&seen);
        Ok(seen.lines)
    }

    fn take(&mut self, text: &str) -> Printed {
        let mut seen = Printed::default();
        for line in text.lines() {
            let earlier = self.highest;
            self.highest = earlier.max(number_or(line, "D=", 0));
            // A line may have been begun by a process that was killed.
            if line.contains("HELLO") {
                seen.boots += 1;
                (self.last, self.acknowledged) = (None, 0);
                continue;
            }
            let Some(number) = number(line, "C=") else { continue };
            self.repeated = self.repeated.or((number <= earlier).then_some(number));
            if let Some(last) = self.last.replace(number)
                && number != last.wrapping_add(1)
            {
                seen.gap.get_or_insert((last, number));
            }
            self.acknowledged = number_or(line, "D=", self.acknowledged);
            seen.errors |= number_or(line, "E=", 0) != 0;
            seen.lines += 1;
        }
        seen
    }
}

fn number(line: &str, name: &str) -> Option<u32> {
    let (_, rest) = line.split_once(name)?;
    u32::from_str_radix(rest.get(..8)?, 16).ok()
}

fn number_or(line: &str, name: &str, otherwise: u32) -> u32 {
    number(line, name).unwrap_or(otherwise)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(count: u32) -> String {
        format!("C={count:08X} D={:08X} P=00000000 V=00000000 E=00000000 \r\n", count - 1)
    }

    fn seen(text: &str) -> Printed {
        Console::new(PathBuf::new()).take(text)
    }

    #[test]
    fn one_row_has_no_gap_and_a_start_begins_another() {
        let row = [line(1), line(2), "C=0000HELLO\r\nREADY\r\n".to_owned(), line(1), line(2)].concat();
        assert_eq!(seen(&row), Printed { lines: 4, boots: 1, gap: None, errors: false });
    }

    #[test]
    fn a_number_that_is_lost_or_comes_twice_is_noticed() {
        assert_eq!(seen(&[line(7), line(9)].concat()).gap, Some((7, 9)));
        assert_eq!(seen(&[line(7), line(8), line(8), line(9)].concat()).gap, Some((8, 8)));
    }

    #[test]
    fn a_start_that_repeats_an_acknowledged_record_is_noticed() {
        for (first, repeated) in [(6, Some(6)), (7, None)] {
            let mut console = Console::new(PathBuf::new());
            console.take(&[line(7), "HELLO\r\n".to_owned(), line(first)].concat());
            assert_eq!(console.repeated, repeated);
        }
    }

    #[test]
    fn a_disk_has_its_payload_and_every_record_that_was_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        File::create(&path).unwrap().set_len(2 << 20).unwrap();
        install(&path, Guest::Shared).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        let record = |count: u32| {
            let at = u64::from(RING.0 + count % RING.1) * SECTOR as u64;
            file.write_all_at(&[count, !count, 100].map(u32::to_le_bytes).concat(), at).unwrap();
        };
        (1..=1500).for_each(record);
        assert_eq!(examine(&path, Guest::Shared, 1490).unwrap(), None);
        assert!(examine(&path, Guest::Shared, 1501).unwrap().is_some_and(|what| what.contains("1501")));
        file.write_all_at(&[0], PAYLOAD + 70).unwrap();
        assert!(examine(&path, Guest::Shared, 1490).unwrap().is_some_and(|what| what.contains("differs")));
    }
}
