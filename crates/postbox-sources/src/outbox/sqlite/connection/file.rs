//! Recognizes that the database file at a path was replaced, for example by a restore. A connection checks this when it
//! opens the file, and a relay also when it polls and renews its lease.

use crate::outbox::sqlite::connection::error::unavailable;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

/// The files that this process last saw at each path.
static SEEN: Mutex<BTreeMap<PathBuf, Seen>> = Mutex::new(BTreeMap::new());

/// A database file, and its `-wal` file if it had one.
struct Seen {
    file: FileId,
    wal: Option<FileId>,
}

/// Records the current database file and its `-wal` file in [`SEEN`].
///
/// # Errors
/// The database was replaced, but the old `-wal` file remains. SQLite would apply its pages to the new database.
pub(super) fn track_file(path: &Path) -> Result<FileId, SourceError> {
    let shown = path.display();
    let file = FileId::of(path).map_err(|error| unavailable(format!("{shown}: {error}")))?;
    let mut wal_path = path.as_os_str().to_owned();
    wal_path.push("-wal");
    let wal = FileId::of(Path::new(&wal_path)).ok();

    let mut seen = SEEN.lock().unwrap_or_else(PoisonError::into_inner);
    let has_stale_wal = seen.get(path).is_some_and(|before| before.file != file && wal.is_some() && before.wal == wal);
    // SQLite itself removes the `-wal` file of an empty database.
    if has_stale_wal && std::fs::metadata(path).is_ok_and(|file| file.len() > 0) {
        return Err(unavailable(format!(
            "{shown}: the file was replaced, but the old {shown}-wal remains and would corrupt the new file; \
             hint: remove {shown}-wal and {shown}-shm, or restore the old file"
        )));
    }

    seen.insert(path.into(), Seen { file, wal });
    Ok(file)
}

/// Distinguishes successive files at the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
    /// Needed because inodes are reused.
    created: Option<SystemTime>,
}

impl FileId {
    #[cfg(unix)]
    pub(super) fn of(path: &Path) -> std::io::Result<FileId> {
        use std::os::unix::fs::MetadataExt;

        let metadata = std::fs::metadata(path)?;
        Ok(FileId { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() })
    }

    /// Windows does not let an open file be replaced.
    #[cfg(not(unix))]
    pub(super) fn of(path: &Path) -> std::io::Result<FileId> {
        std::fs::metadata(path).map(|_| FileId { device: 0, inode: 0, created: None })
    }
}
