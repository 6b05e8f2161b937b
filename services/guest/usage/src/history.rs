//! History for graphs: one round-robin file of bounded size for the node, each guest and each storage.
//!
//! Format 1, little-endian: a header (`QRTUSAGE`, the format as u32, the number of fields as u32), then three archives of
//! 1440 records, for intervals of one minute, 30 minutes and six hours. A record has the interval's number (Unix time divided
//! by its length, u32), its number of samples (u32), and the mean and the maximum of each field (two f32, NaN if unknown). Its
//! position is that number modulo 1440. Files are sparse, and are not synced: a power loss costs the last samples.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use guestd_volumes::Error;
use prost_types::Timestamp;
use quorate_proto::usage::v1::{Consolidation, Point, Timeframe};
use quorate_state::Newer;
use quorate_types::Vmid;

const MAGIC: &[u8; 8] = b"QRTUSAGE";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 16;
/// The length of an interval in each archive, in seconds.
const STEPS: [u64; 3] = [60, 1800, 21_600];
const RECORDS: u64 = 1440;

const PRESSURE_FIELDS: &str =
    "pressurecpusome pressurecpufull pressureiosome pressureiofull pressurememorysome pressurememoryfull";

/// The owner of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    Node,
    Guest(Vmid),
    Storage(String),
}

impl Subject {
    /// The names of its fields, in the order of the file.
    fn fields(&self) -> Vec<&'static str> {
        let lists = match self {
            Self::Node => [
                "cpu maxcpu iowait loadavg memtotal memused swaptotal swapused roottotal rootused netin netout",
                PRESSURE_FIELDS,
            ],
            Self::Guest(_) => {
                ["cpu maxcpu mem maxmem disk maxdisk netin netout diskread diskwrite", PRESSURE_FIELDS]
            }
            Self::Storage(_) => ["total used", ""],
        };
        lists.into_iter().flat_map(str::split_ascii_whitespace).collect()
    }

    fn file_name(&self) -> String {
        match self {
            Self::Node => "node".to_owned(),
            Self::Guest(vmid) => format!("guest-{vmid}"),
            Self::Storage(name) => format!("storage-{name}"),
        }
    }

    fn of_file(name: &str) -> Option<Self> {
        match name.split_once('-')? {
            ("guest", vmid) => vmid.parse().ok().map(Self::Guest),
            ("storage", name) => Some(Self::Storage(name.to_owned())),
            _ => None,
        }
    }
}

/// The samples of one interval.
struct Record {
    samples: u32,
    /// Mean and maximum of each field.
    values: Vec<[f32; 2]>,
}

/// The layout of a file with this many fields.
#[derive(Clone, Copy)]
struct Layout(usize);

impl Layout {
    fn header(self) -> Vec<u8> {
        [&MAGIC[..], &FORMAT.to_le_bytes(), &(self.0 as u32).to_le_bytes()].concat()
    }

    fn offset(self, archive: usize, interval: u64) -> u64 {
        HEADER_BYTES as u64 + (archive as u64 * RECORDS + interval % RECORDS) * (8 + 8 * self.0 as u64)
    }

    /// Whether the file has this layout. Fails if it is of a later format.
    fn matches(self, file: &File, path: &Path) -> io::Result<bool> {
        let Some(header) = read_at(file, 0, HEADER_BYTES)? else { return Ok(false) };
        let found = u32::from_le_bytes(word(&header, 2));
        if header.starts_with(MAGIC) && found > FORMAT {
            let file = path.display().to_string();
            return Err(io::Error::other(Newer { file, found: found.into(), supported: FORMAT.into() }));
        }
        Ok(header == self.header())
    }

    /// The record of an interval; `None` if its position is empty or holds another interval.
    fn read(self, file: &File, archive: usize, interval: u64) -> io::Result<Option<Record>> {
        let bytes = read_at(file, self.offset(archive, interval), 8 + 8 * self.0)?;
        let Some(bytes) = bytes.filter(|bytes| u64::from(u32::from_le_bytes(word(bytes, 0))) == interval)
        else {
            return Ok(None);
        };
        let pair = |field: usize| [2, 3].map(|index| f32::from_le_bytes(word(&bytes, index + 2 * field)));
        Ok(Some(Record {
            samples: u32::from_le_bytes(word(&bytes, 1)),
            values: (0..self.0).map(pair).collect(),
        }))
    }

    fn write(self, file: &File, archive: usize, interval: u64, record: &Record) -> io::Result<()> {
        let mut bytes = [(interval as u32).to_le_bytes(), record.samples.to_le_bytes()].concat();
        bytes.extend(record.values.iter().flatten().flat_map(|value| value.to_le_bytes()));
        file.write_all_at(&bytes, self.offset(archive, interval))
    }
}

fn word(bytes: &[u8], index: usize) -> [u8; 4] {
    std::array::from_fn(|byte| bytes[4 * index + byte])
}

/// `None` beyond the end of the file.
fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = vec![0; length];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

/// The directory of the files. Its methods block.
#[derive(Debug, Clone)]
pub(crate) struct History(PathBuf);

impl History {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self(directory)
    }

    /// Adds a sample at a Unix time: one value for each field, NaN if it is unknown. A damaged file starts over.
    pub(crate) fn record(&self, subject: &Subject, time: u64, values: &[f64]) -> Result<(), Error> {
        assert_eq!(values.len(), subject.fields().len(), "a sample has a value for each field");
        let (path, layout) = (self.0.join(subject.file_name()), Layout(values.len()));
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.0)?;
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            if !layout.matches(&file, &path)? {
                file.set_len(0)?;
                file.write_all_at(&layout.header(), 0)?;
            }
            for (archive, step) in STEPS.into_iter().enumerate() {
                let empty = || Record { samples: 0, values: vec![[f32::NAN; 2]; layout.0] };
                let mut record = layout.read(&file, archive, time / step)?.unwrap_or_else(empty);
                record.samples = record.samples.saturating_add(1);
                let pairs = record.values.iter_mut().zip(values).filter(|(_, value)| value.is_finite());
                for ([mean, max], value) in pairs {
                    let value = *value as f32;
                    *mean =
                        if mean.is_nan() { value } else { *mean + (value - *mean) / record.samples as f32 };
                    *max = max.max(value);
                }
                layout.write(&file, archive, time / step, &record)?;
            }
            Ok(())
        };
        write().map_err(Error::file(&path))
    }

    /// One point for each interval of the timeframe that ends at `now`, oldest first.
    pub(crate) fn points(
        &self,
        subject: &Subject,
        now: u64,
        timeframe: Timeframe,
        consolidation: Consolidation,
    ) -> Result<Vec<Point>, Error> {
        let (archive, count) = match timeframe {
            Timeframe::Unspecified | Timeframe::Hour => (0, 60),
            Timeframe::Day => (0, RECORDS),
            Timeframe::Week => (1, 336),
            Timeframe::Month => (1, RECORDS),
            Timeframe::Year => (2, RECORDS),
        };
        let (path, fields, step) = (self.0.join(subject.file_name()), subject.fields(), STEPS[archive]);
        let (layout, column) = (Layout(fields.len()), usize::from(consolidation == Consolidation::Max));
        let read = || -> io::Result<Vec<Point>> {
            let file = match File::open(&path) {
                Ok(file) => layout.matches(&file, &path)?.then_some(file),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            let mut points = Vec::new();
            for interval in (now / step).saturating_sub(count - 1)..=now / step {
                let time = Some(Timestamp { seconds: (interval * step) as i64, nanos: 0 });
                let mut point = Point { time, ..Point::default() };
                if let Some(file) = &file
                    && let Some(record) = layout.read(file, archive, interval)?
                {
                    let known =
                        fields.iter().zip(&record.values).filter(|(_, pair)| pair[column].is_finite());
                    point.values =
                        known.map(|(name, pair)| ((*name).to_owned(), pair[column].into())).collect();
                    point.samples = record.samples;
                }
                points.push(point);
            }
            Ok(points)
        };
        read().map_err(Error::file(&path))
    }

    /// The guests and storages that have a file.
    pub(crate) fn subjects(&self) -> Vec<Subject> {
        let entries = guestd_volumes::directory::entries(&self.0, "old usage history is not deleted");
        entries.iter().filter_map(|entry| Subject::of_file(entry.file_name().to_str()?)).collect()
    }

    pub(crate) fn remove(&self, subject: &Subject) -> Result<(), Error> {
        let path = self.0.join(subject.file_name());
        fs::remove_file(&path).map_err(Error::file(path))
    }
}

/// Adds what another node recorded to `points`, which are sorted by time. Means are weighted by their samples.
pub(crate) fn merge(points: &mut [Point], others: Vec<Point>, consolidation: Consolidation) {
    let seconds = |point: &Point| point.time.map(|time| time.seconds);
    for other in others.into_iter().filter(|other| other.samples > 0) {
        let Ok(index) = points.binary_search_by_key(&seconds(&other), seconds) else { continue };
        let point = &mut points[index];
        point.samples = point.samples.saturating_add(other.samples);
        let weight = f64::from(other.samples) / f64::from(point.samples);
        for (name, value) in other.values {
            let own = point.values.entry(name).or_insert(value);
            *own = if consolidation == Consolidation::Max {
                own.max(value)
            } else {
                *own + (value - *own) * weight
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A time at which all archives are at their first record.
    const START: u64 = 57 * RECORDS * STEPS[2];
    const FIXTURE: &[u8] = include_bytes!("../tests/data/history-storage-v1");

    fn setup(content: Option<&[u8]>) -> (tempfile::TempDir, History, Subject) {
        let directory = tempfile::tempdir().unwrap();
        if let Some(content) = content {
            fs::write(directory.path().join("storage-nfs-1"), content).unwrap();
        }
        let history = History::new(directory.path().to_owned());
        (directory, history, Subject::Storage("nfs-1".to_owned()))
    }

    fn used(points: &[Point]) -> Vec<f64> {
        points.iter().filter_map(|point| point.values.get("used").copied()).collect()
    }

    #[test]
    fn format_1_is_written_and_read() {
        let (directory, history, subject) = setup(None);
        for (offset, used) in [(0, 10.0), (10, 30.0), (60, 50.0)] {
            history.record(&subject, START + offset, &[f64::NAN, used]).unwrap();
        }
        assert!(fs::read(directory.path().join("storage-nfs-1")).unwrap() == FIXTURE);

        let (_directory, history, subject) = setup(Some(FIXTURE));
        assert_eq!(history.subjects(), std::slice::from_ref(&subject));
        for (timeframe, count, means, maxima) in [
            (Timeframe::Hour, 60, &[20.0, 50.0][..], &[30.0, 50.0][..]),
            (Timeframe::Day, 1440, &[20.0, 50.0], &[30.0, 50.0]),
            (Timeframe::Week, 336, &[30.0], &[50.0]),
            (Timeframe::Month, 1440, &[30.0], &[50.0]),
            (Timeframe::Year, 1440, &[30.0], &[50.0]),
        ] {
            let points = history.points(&subject, START + 61, timeframe, Consolidation::Average).unwrap();
            assert_eq!((points.len(), &used(&points)[..]), (count, means));
            assert!(points.iter().all(|point| !point.values.contains_key("total")));
            assert_eq!(
                used(&history.points(&subject, START + 61, timeframe, Consolidation::Max).unwrap()),
                maxima
            );
        }
    }

    #[test]
    fn a_day_later_the_old_records_are_neither_shown_nor_averaged() {
        let (directory, history, subject) = setup(Some(FIXTURE));
        let now = START + 86_400;
        history.record(&subject, now, &[1.0, 7.0]).unwrap();
        let points = history.points(&subject, now + 60, Timeframe::Day, Consolidation::Average).unwrap();
        assert_eq!(used(&points), [7.0]);
        history.record(&subject, START - 1, &[1.0, 7.0]).unwrap();
        assert_eq!(fs::metadata(directory.path().join("storage-nfs-1")).unwrap().len(), 16 + 3 * 1440 * 24);
    }

    #[test]
    fn a_newer_file_is_left_unchanged() {
        let mut newer = FIXTURE.to_vec();
        newer[8] = 2;
        let (directory, history, subject) = setup(Some(&newer));
        let error = history.record(&subject, START, &[1.0, 2.0]).unwrap_err();
        assert!(quorate_daemon::telemetry::chain(&error).contains("newer version"), "{error}");
        assert!(history.points(&subject, START, Timeframe::Hour, Consolidation::Max).is_err());
        assert!(fs::read(directory.path().join("storage-nfs-1")).unwrap() == newer);
    }

    #[test]
    fn the_interval_of_a_migration_has_the_samples_of_both_nodes() {
        let (_source, source, subject) = setup(Some(FIXTURE));
        let (_target, target, _) = setup(None);
        for offset in [70, 80, 90, 120] {
            target.record(&subject, START + offset, &[1.0, 10.0]).unwrap();
        }
        for (consolidation, expected) in
            [(Consolidation::Average, [20.0, 20.0, 10.0]), (Consolidation::Max, [30.0, 50.0, 10.0])]
        {
            let read =
                |history: &History| history.points(&subject, START + 120, Timeframe::Hour, consolidation);
            let mut points = read(&target).unwrap();
            merge(&mut points, read(&source).unwrap(), consolidation);
            assert_eq!(used(&points), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_damaged_file_takes_new_samples(keep in 0usize..80, tail in prop::collection::vec(any::<u8>(), 0..64)) {
            let damaged = [&FIXTURE[..keep], &tail[..]].concat();
            // Damage to the format number looks like a newer file.
            prop_assume!(keep >= 12 || !damaged.starts_with(MAGIC));
            let (_directory, history, subject) = setup(Some(&damaged));
            history.record(&subject, START + 600, &[1.0, 7.0]).unwrap();
            let points = history.points(&subject, START + 600, Timeframe::Hour, Consolidation::Max).unwrap();
            prop_assert_eq!(points[59].values["used"], 7.0);
        }
    }
}
