//! Reads and writes the archive of expired events: gzip-compressed JSON Lines files in one directory per month.
//!
//! Retention deletes events only after their file is durable: written under a temporary name, synced and renamed. Only an
//! erasure changes a finished file.

pub(crate) mod erase;
#[cfg(feature = "postgres")]
pub(crate) mod in_order;

use flate2::Compression;
use flate2::write::GzEncoder;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, SourceErrorKind};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// 'pbar' in ASCII: the namespace of the advisory lock that an archiving relay holds on PostgreSQL.
#[cfg(feature = "postgres")]
pub(crate) const LOCK_CLASS: i32 = 0x7062_6172;
/// The limit on open files. The application chooses `created_at`, so one batch can span a thousand months.
const OPEN_MAX: usize = 8;
/// A temporary file that has not changed for this long is considered abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
/// [`Lines::next_chunk`] stops once it has read this much.
const CHUNK_BYTES: usize = 1 << 20;

type Encoder = GzEncoder<BufWriter<File>>;

/// A batch of events that are archived together. Dropping it before [`ArchiveBatch::end`] removes its files.
pub(crate) struct ArchiveBatch {
    folder: PathBuf,
    /// The file name prefix. The same events get the same prefix, so archiving them twice yields one file.
    name: String,
    /// Makes temporary names unique, because a writer that timed out may still be running when the next one starts.
    writer: String,
    /// The open file of each month.
    open: BTreeMap<String, Encoder>,
    /// Temporary files and the month that each is for.
    files: Vec<(PathBuf, String)>,
}

impl ArchiveBatch {
    /// Starts a batch. Files are created on the first append.
    pub(crate) fn begin(folder: &Path, name: &str) -> ArchiveBatch {
        let writer = uuid::Uuid::now_v7().simple().to_string();
        ArchiveBatch { folder: folder.into(), name: sanitize(name), writer, open: BTreeMap::new(), files: Vec::new() }
    }

    /// Appends to the file of a month (`2026-12`). An event is one line, which may come in several pieces.
    pub(crate) fn append(&mut self, month: &str, bytes: &[u8]) -> Result<(), SourceError> {
        self.write(month, bytes).map_err(|error| failed(&self.folder, error))
    }

    fn write(&mut self, month: &str, bytes: &[u8]) -> io::Result<()> {
        if !self.open.contains_key(month) {
            self.open_file(month)?;
        }

        let encoder = self.open.get_mut(month).expect("opened above");
        encoder.write_all(bytes)
    }

    /// Starts a new temporary file for the month.
    fn open_file(&mut self, month: &str) -> io::Result<()> {
        if self.open.len() == OPEN_MAX {
            self.close()?;
        }

        // Never create the archive's root directory: it may be on a disk that is not mounted.
        let folder = self.folder.join(month);
        if let Err(error) = fs::create_dir(&folder)
            && !folder.is_dir()
        {
            return Err(error);
        }
        remove_abandoned(&folder, &self.writer);

        let file = folder.join(format!(".{}-{}-{}.part", self.name, self.files.len(), self.writer));
        self.files.push((file.clone(), month.into()));

        // Fast compression is small enough, and keeps the CPU from becoming retention's bottleneck.
        let encoder = GzEncoder::new(BufWriter::new(File::create(file)?), Compression::fast());
        self.open.insert(month.into(), encoder);
        Ok(())
    }

    /// Closes the open files and syncs them to disk.
    fn close(&mut self) -> io::Result<()> {
        for encoder in std::mem::take(&mut self.open).into_values() {
            encoder.finish()?.into_inner()?.sync_all()?;
        }
        Ok(())
    }

    /// Commits the batch. After this returns, the archived events survive a crash. Returns each file's path within the archive.
    pub(crate) fn end(mut self) -> Result<Vec<String>, SourceError> {
        let paths = self.commit_files().map_err(|error| failed(&self.folder, error))?;

        failpoint::pass(Failpoint::Archiving)?;
        Ok(paths)
    }

    /// Syncs and renames the files. A file stays in the list until it is renamed, so that `drop` removes it after an error.
    fn commit_files(&mut self) -> io::Result<Vec<String>> {
        self.close()?;

        let mut paths = Vec::new();
        while let Some((file, month)) = self.files.last() {
            let name = commit_file(file, &self.folder.join(month), &self.name)?;
            paths.push(format!("{month}/{name}"));
            self.files.pop();
        }
        Ok(paths)
    }
}

impl Drop for ArchiveBatch {
    fn drop(&mut self) {
        for (file, _) in &self.files {
            let _ = fs::remove_file(file); // readers ignore leftover temporary files
        }
    }
}

/// Removes the temporary files of crashed writers, ignoring errors. An active writer's files are too recent to match.
fn remove_abandoned(folder: &Path, writer: &str) {
    for file in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let changed = file.metadata().and_then(|file| file.modified());
        let old = changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > ABANDONED_AFTER));
        if old && name.ends_with(".part") && !name.contains(writer) {
            let _ = fs::remove_file(file.path());
        }
    }
}

/// Replaces characters that are not portable in file names.
fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect()
}

/// Gives a temporary file its final name, or removes it if an identical file exists. That happens after a crash between
/// archiving and deleting.
/// If a different file has the name, the suffixes `-2`, `-3` and so on are tried. Returns the final name.
fn commit_file(file: &Path, folder: &Path, prefix: &str) -> io::Result<String> {
    let mut name = format!("{prefix}.jsonl.gz");

    for number in 2.. {
        let target = folder.join(&name);
        if !target.exists() {
            fs::rename(file, &target)?;
            break;
        }
        if same_content(file, &target)? {
            fs::remove_file(file)?;
            break;
        }
        name = format!("{prefix}-{number}.jsonl.gz");
    }

    // Best effort: network file systems often cannot sync directories.
    for folder in [Some(folder), folder.parent()].into_iter().flatten() {
        let _ = File::open(folder).and_then(|folder| folder.sync_all());
    }
    Ok(name)
}

fn same_content(one: &Path, other: &Path) -> io::Result<bool> {
    if fs::metadata(one)?.len() != fs::metadata(other)?.len() {
        return Ok(false);
    }

    let mut one = BufReader::new(File::open(one)?).bytes();
    let mut other = BufReader::new(File::open(other)?).bytes();
    loop {
        match (one.next().transpose()?, other.next().transpose()?) {
            (None, None) => return Ok(true),
            (a, b) if a != b => return Ok(false),
            _ => {}
        }
    }
}

/// Lists the files of the months from `since` to `until`, in event order. `prefix` is the outbox's file name prefix.
/// Months have the form `2026-12`, and `None` leaves that end open. A file of another outbox is an error.
pub(crate) fn files(
    folder: &Path,
    prefix: &str,
    since: Option<&str>,
    until: Option<&str>,
) -> Result<Vec<PathBuf>, SourceError> {
    let own_start = format!("{}-", sanitize(prefix));
    let name = |file: &PathBuf| file.file_name().unwrap_or_default().to_string_lossy().into_owned();

    let mut files = files_of_months(folder, since, until).map_err(|error| unreadable(folder, &error))?;
    files.retain(|file| name(file).ends_with(".jsonl.gz"));

    // A restored or renamed database has files under its previous name.
    if let Some(other) = files.iter().find(|file| !name(file).starts_with(&own_start)) {
        let message = format!(
            "archive file {} does not belong to outbox {prefix}; hint: if this outbox was renamed, rename its files \
             to match; otherwise give each outbox its own archive directory",
            name(other)
        );
        return Err(SourceError::new(SourceErrorKind::Refused, message));
    }

    files.sort();
    Ok(files)
}

/// Lists everything in the directories of the months from `since` to `until`, in no particular order.
fn files_of_months(folder: &Path, since: Option<&str>, until: Option<&str>) -> io::Result<Vec<PathBuf>> {
    let in_range = |month: &str| since.is_none_or(|since| month >= since) && until.is_none_or(|until| month <= until);

    let mut files = Vec::new();
    for month in fs::read_dir(folder)? {
        let month = month?;
        if month.file_type()?.is_dir() && in_range(&month.file_name().to_string_lossy()) {
            for file in fs::read_dir(month.path())? {
                files.push(file?.path());
            }
        }
    }
    Ok(files)
}

/// Reads a file of the archive.
pub(crate) struct Lines {
    path: PathBuf,
    lines: io::Split<BufReader<flate2::read::GzDecoder<File>>>,
}

impl Lines {
    pub(crate) fn open(path: &Path) -> Result<Lines, SourceError> {
        let file = File::open(path).map_err(|error| unreadable(path, &error))?;
        Ok(Lines { path: path.into(), lines: BufReader::new(flate2::read::GzDecoder::new(file)).split(b'\n') })
    }

    /// Reads the next lines, stopping once they reach 1 MiB. Returns none at the end of the file. Lines are bytes,
    /// because a SQL_ASCII database can contain invalid UTF-8.
    pub(crate) fn next_chunk(mut self) -> Result<(Lines, Vec<Vec<u8>>), SourceError> {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES
            && let Some(line) = self.lines.next()
        {
            let line = line.map_err(|error| unreadable(&self.path, &error))?;
            bytes += line.len();
            chunk.push(line);
        }
        Ok((self, chunk))
    }
}

fn unreadable(path: &Path, error: &io::Error) -> SourceError {
    let message = format!("the archive path {} cannot be read: {error}", path.display());
    SourceError::new(SourceErrorKind::Unavailable, message)
}

/// The error for a failed archive write, which stalls retention.
pub(crate) fn failed(folder: &Path, error: io::Error) -> SourceError {
    let message = format!(
        "the archive {} cannot be written: {error}; hint: check source.archive; events stay in the outbox until they \
         are archived",
        folder.display()
    );
    SourceError::new(SourceErrorKind::Unavailable, message).caused_by(error)
}

/// The error of a relay without an archive, on a stream for which another relay has had one.
pub(crate) fn not_configured(stream: &str) -> SourceError {
    postbox_db::internal::refused(format!(
        "another relay of stream {stream} has had source.archive, and this one does not, so it keeps expired events; \
         hint: set source.archive here too, or remove it from all relays and run `postbox migrate --stop-archiving`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::GzDecoder;

    fn written(folder: &Path, lines: &[(&str, &str)]) -> Result<(), SourceError> {
        let mut portion = ArchiveBatch::begin(folder, "shop/postbox-1");
        for (month, line) in lines {
            portion.append(month, format!("{line}\n").as_bytes())?;
        }
        portion.end().map(drop)
    }

    /// The relative path and the text of each archive file.
    fn files(folder: &Path) -> Vec<(String, String)> {
        let mut all = Vec::new();
        for month in fs::read_dir(folder).unwrap() {
            for file in fs::read_dir(month.unwrap().path()).unwrap() {
                let path = file.unwrap().path();
                let mut text = String::new();
                GzDecoder::new(File::open(&path).unwrap()).read_to_string(&mut text).unwrap();
                all.push((path.strip_prefix(folder).unwrap().display().to_string(), text));
            }
        }
        all.sort();
        all
    }

    #[test]
    fn the_same_again_is_there_once_and_nothing_is_written_over() {
        let folder = tempfile::tempdir().unwrap();
        let lines = [("2026-11", "1"), ("2026-12", "2"), ("2026-12", "3")];
        for _ in 0..2 {
            written(folder.path(), &lines).unwrap();
        }
        written(folder.path(), &[("2026-11", "4")]).unwrap();
        let named = |name: &str, text: &str| (name.to_owned(), text.to_owned());
        let expected = [
            named("2026-11/shop_postbox-1-2.jsonl.gz", "4\n"),
            named("2026-11/shop_postbox-1.jsonl.gz", "1\n"),
            named("2026-12/shop_postbox-1.jsonl.gz", "2\n3\n"),
        ];
        assert_eq!(files(folder.path()), expected);
    }

    #[test]
    fn two_who_write_the_same_at_once_leave_it_there_once_and_whole() {
        let folder = tempfile::tempdir().unwrap();
        let mut both = [0, 1].map(|_| ArchiveBatch::begin(folder.path(), "one"));
        for line in ["1", "2"] {
            both.iter_mut().for_each(|portion| portion.append("2026-11", format!("{line}\n").as_bytes()).unwrap());
        }
        both.into_iter().for_each(|portion| drop(portion.end().unwrap()));
        assert_eq!(files(folder.path()), [("2026-11/one.jsonl.gz".to_owned(), "1\n2\n".to_owned())]);
    }

    #[test]
    fn a_thousand_months_open_few_files_and_lose_no_line() {
        let folder = tempfile::tempdir().unwrap();
        let all: Vec<(String, String)> = (0..100).map(|n| (format!("19{:02}-01", n % 50), n.to_string())).collect();
        let lines: Vec<(&str, &str)> = all.iter().map(|(month, line)| (month.as_str(), line.as_str())).collect();
        written(folder.path(), &lines).unwrap();
        let texts: String = files(folder.path()).into_iter().map(|(_, text)| text).collect();
        assert_eq!(texts.lines().count(), 100);
    }

    #[test]
    fn a_folder_that_is_gone_is_named_and_not_made_and_half_a_portion_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let gone = folder.path().join("gone");
        let error = written(&gone, &[("2026-11", "1")]).unwrap_err().message;
        assert!(error.contains("gone") && error.contains("source.archive") && !gone.exists(), "{error}");
        let mut portion = ArchiveBatch::begin(folder.path(), "one");
        portion.append("2026-11", b"1\n").unwrap();
        drop(portion);
        assert_eq!(files(folder.path()), []);
        let left = |name: &str| File::create(folder.path().join("2026-11").join(name)).unwrap();
        let old = std::time::SystemTime::now() - 2 * ABANDONED_AFTER;
        left(".two-0-a.part").set_modified(old).unwrap();
        drop(left(".two-0-b.part"));
        written(folder.path(), &[("2026-11", "1")]).unwrap();
        let there = fs::read_dir(folder.path().join("2026-11")).unwrap().map(|file| file.unwrap().file_name());
        let there: Vec<String> =
            there.map(|name| name.into_string().unwrap()).filter(|name| name.ends_with("part")).collect();
        assert_eq!(there, [".two-0-b.part"], "only abandoned temporary files are removed");
    }
}
