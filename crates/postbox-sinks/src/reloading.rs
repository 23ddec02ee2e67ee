//! Settings that are built from files, and built again whenever a client needs its credentials.
//!
//! That is how a rotated secret takes effect without a restart. An unreadable file is a configuration error when the
//! sink is built. Later the caller reports it as an outage, which uses no attempts.

use std::panic::RefUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How often the files are read for a client without an explicit connect step. Reading them for each message would cost
/// throughput.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Builds the value. It is `RefUnwindSafe` because the public sinks contain it, and must stay unwind safe.
type Load<T> = dyn Fn() -> Result<T, String> + Send + Sync + RefUnwindSafe;

/// A value that follows from a sink's options and the files that they name. Clones share the latest value.
pub(crate) struct Reloading<T> {
    load: Arc<Load<T>>,
    latest: Arc<Mutex<Latest<T>>>,
}

struct Latest<T> {
    value: Arc<T>,
    expires_at: Instant,
}

impl<T: 'static> Reloading<T> {
    /// Keeps a copy of the options, and runs `load` for the first time.
    pub(crate) fn new<O>(options: &O, load: fn(&O) -> Result<T, String>) -> Result<Reloading<T>, String>
    where
        O: Clone + Send + Sync + RefUnwindSafe + 'static,
    {
        let latest = Latest::new(Arc::new(load(options)?));
        let options = options.clone();

        Ok(Reloading { load: Arc::new(move || load(&options)), latest: Arc::new(Mutex::new(latest)) })
    }

    /// Reads the files again.
    pub(crate) fn reload(&self) -> Result<Arc<T>, String> {
        let value = Arc::new((self.load)()?);

        *self.lock() = Latest::new(value.clone());
        Ok(value)
    }

    /// Reads the files again if the latest value is older than [`RELOAD_INTERVAL`], or after [`Reloading::expire`].
    pub(crate) fn recent(&self) -> Result<Arc<T>, String> {
        let is_expired = self.lock().expires_at <= Instant::now();
        if is_expired { self.reload() } else { Ok(self.latest()) }
    }

    /// Call this when a server may have refused the credentials.
    pub(crate) fn expire(&self) {
        self.lock().expires_at = Instant::now();
    }

    /// The value of the last successful load. Its credentials may be outdated, so never log in with it.
    pub(crate) fn latest(&self) -> Arc<T> {
        self.lock().value.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Latest<T>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Latest<T> {
    fn new(value: Arc<T>) -> Latest<T> {
        Latest { value, expires_at: Instant::now() + RELOAD_INTERVAL }
    }
}

impl<T> Clone for Reloading<T> {
    fn clone(&self) -> Reloading<T> {
        Reloading { load: self.load.clone(), latest: self.latest.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_expired_value_is_never_used_again() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("secret");
        let open = || Reloading::new(&file, |file| std::fs::read_to_string(file).map_err(|error| error.to_string()));
        assert!(open().is_err());

        std::fs::write(&file, "first").unwrap();
        let secret = open().unwrap();
        std::fs::write(&file, "second").unwrap();
        assert_eq!(*secret.recent().unwrap(), "first");

        tokio::time::advance(RELOAD_INTERVAL).await;
        assert_eq!(*secret.recent().unwrap(), "second");

        std::fs::remove_file(&file).unwrap();
        secret.expire();
        assert!(secret.recent().is_err() && secret.recent().is_err());
        assert_eq!(*secret.latest(), "second");
    }
}
