//! stderr of a running relay: log lines, and on a terminal one live line below them that is drawn again and again.

use crate::escape;
use crate::failure::Failure;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

const CLEAR: &str = "\r\x1b[2K";

/// The live line drawn now, empty without one. Log lines clear it, write themselves, and draw it again.
#[derive(Clone, Default)]
pub(crate) struct Console(Arc<Mutex<String>>);

impl Console {
    /// Sends the log to stderr.
    ///
    /// # Errors
    /// See [`log_filter`].
    pub(crate) fn new() -> Result<Console, Failure> {
        let console = Console::default();
        let writer = console.clone();
        let lines = tracing_subscriber::fmt::layer().with_target(false).with_ansi(is_terminal());
        let fields = debug_fn(|out, field, value| {
            let value = escape::line(&format!("{value:?}"));
            if field.name() == "message" { write!(out, "{value}") } else { write!(out, "{field}={value}") }
        });
        let lines = lines.fmt_fields(fields.delimited(" ")).with_writer(move || writer.clone());
        // A second call in one process (tests) keeps the first log.
        let _ = tracing_subscriber::registry().with(lines).with(log_filter()?).try_init();
        Ok(console)
    }

    fn line(&self) -> MutexGuard<'_, String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Draws the live line. The cursor stays at its begin, so that data on the same terminal overwrites it.
    pub(crate) fn draw(&self, text: &str) {
        let mut line = self.line();
        *line = text.to_owned();
        put(&format!("{CLEAR}{line}\r"));
    }

    /// Takes the live line away.
    pub(crate) fn clear(&self) {
        let mut line = self.line();
        if !line.is_empty() {
            line.clear();
            put(CLEAR);
        }
    }

    /// A line of talk for people.
    pub(crate) fn notice(&self, text: &str) {
        let _ = writeln!(self.clone(), "{text}");
    }
}

/// What goes into the log: `RUST_LOG` chooses it by level and target, `info` and above by default. Spans and fields are
/// refused: what reads them in full brings an engine of regular expressions into every build.
///
/// # Errors
/// `RUST_LOG` cannot be read.
pub(crate) fn log_filter() -> Result<Targets, Failure> {
    let wrong = |why: String| Failure::usage(format!("environment variable RUST_LOG: {why}")).remedy("RUST_LOG=info");
    let text = std::env::var_os("RUST_LOG").filter(|text| !text.is_empty()).unwrap_or_else(|| "info".into());
    let text = text.into_string().map_err(|_| wrong("its value is not UTF-8".into()))?;
    if text.contains('[') {
        return Err(wrong(format!(
            "{text:?} chooses by spans or fields; choose by level and target, as in postbox_sinks=debug,info"
        )));
    }
    // An empty part would mean "errors only", and a space would be a part of the target.
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let parts: Vec<&str> = parts.collect();
    // Taken for a target, it would silence all others.
    let word = |part: &&&str| !part.contains('=') && part.parse::<LevelFilter>().is_err();
    if let Some(word) = parts.iter().find(word) {
        return Err(wrong(format!(
            "{word:?} is no level (error, warn, info, debug, trace, off); a target has one, as in {word}=debug"
        )));
    }
    parts.join(",").parse::<Targets>().map_err(|error| wrong(error.to_string()))
}

pub(crate) fn is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// A line for people on stderr, where no relay runs.
pub(crate) fn notice(text: &str) {
    put(&format!("{}\n", escape::line(text)));
}

/// Lines that wait for a reader of stderr.
const WAITING_MAX: usize = 1_000;
/// How long a line waits for a place among them, once: until then a reader may just be slow.
const PATIENCE: Duration = Duration::from_millis(200);
/// Put, and neither written nor left out yet; and those left out.
static WAITING: AtomicUsize = AtomicUsize::new(0);
static LEFT_OUT: AtomicUsize = AtomicUsize::new(0);
/// A line has waited in vain, and none was written since.
static STUCK: AtomicBool = AtomicBool::new(false);

/// A closed or full stderr must not stop a relay or change an exit code, as `eprintln!` would: a thread writes, and what
/// it cannot get rid of in time is left out.
fn put(text: &str) {
    static WRITER: OnceLock<SyncSender<String>> = OnceLock::new();
    let writer = WRITER.get_or_init(|| {
        let (writer, lines) = sync_channel::<String>(WAITING_MAX);
        thread::spawn(move || lines.into_iter().for_each(|line| write(&line)));
        writer
    });
    WAITING.fetch_add(1, SeqCst);
    let (begun, mut line) = (Instant::now(), text.to_owned());
    while let Err(TrySendError::Full(unsent)) = writer.try_send(line) {
        if STUCK.load(SeqCst) || begun.elapsed() > PATIENCE {
            STUCK.store(true, SeqCst);
            WAITING.fetch_sub(1, SeqCst);
            LEFT_OUT.fetch_add(1, SeqCst);
            return;
        }
        line = unsent;
        thread::sleep(Duration::from_millis(1));
    }
}

fn write(line: &str) {
    let mut stderr = io::stderr().lock();
    let left_out = LEFT_OUT.swap(0, SeqCst);
    let note = if left_out > 0 {
        format!("{left_out} lines were left out here: nobody read them in time\n")
    } else {
        String::new()
    };
    let _ = stderr
        .write_all(note.as_bytes())
        .and_then(|()| stderr.write_all(line.as_bytes()))
        .and_then(|()| stderr.flush());
    WAITING.fetch_sub(1, SeqCst);
    STUCK.store(false, SeqCst);
}

/// Waits until all is written, but not for a reader that does not come. To be called before the process ends.
pub(crate) fn flush() {
    if LEFT_OUT.load(SeqCst) > 0 {
        put(""); // brings the note of them
    }
    let begun = Instant::now();
    while WAITING.load(SeqCst) > 0 && begun.elapsed() < Duration::from_secs(1) {
        thread::sleep(Duration::from_millis(1));
    }
}

impl Write for Console {
    /// The log writes each of its lines with one call. Never fails: see `put`.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (line, text) = (self.line(), String::from_utf8_lossy(bytes));
        if line.is_empty() {
            put(&text);
        } else {
            put(&format!("{CLEAR}{text}{line}\r"));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
