//! Servers that are slow to start, and that all tests of a run therefore share.
//!
//! The server tier runs each test in a process of its own, which asks the [host](crate::host) for the server's address.
//! Without a host, as under `cargo test`, the test process starts the server itself.

use anyhow::{Context, Result, anyhow};
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The environment variable with the path of the host's socket.
pub const HOST_VARIABLE: &str = "TEST_SERVERS";

/// What a process needs to use a server that it did not start.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Address {
    pub(crate) folder: PathBuf,
    pub(crate) pid: u32,
    pub(crate) ports: Vec<u16>,
}

/// The host's reply to the name of a server: its address, or why it did not start.
pub(crate) type Reply = Result<Address, String>;

/// A server that starts on first use, and runs until the process that started it exits.
pub(crate) struct Shared {
    pub(crate) name: &'static str,
    start: fn() -> Result<Address>,
    address: OnceLock<Reply>,
}

impl Shared {
    /// `start` must pass its server to [`keep_running`].
    pub(crate) const fn new(name: &'static str, start: fn() -> Result<Address>) -> Shared {
        Shared { name, start, address: OnceLock::new() }
    }

    /// Blocks until the server is ready.
    pub(crate) fn address(&self) -> Result<Address> {
        let reply = match std::env::var_os(HOST_VARIABLE) {
            Some(socket) => self.request(socket.as_ref()).with_context(|| {
                format!("no reply from the server host at {}; hint: unset {HOST_VARIABLE}", socket.display())
            })?,
            None => self.in_this_process(),
        };
        reply.map_err(|error| anyhow!("cannot start {}: {error}", self.name))
    }

    /// Starts the server in this process, unless an earlier call did.
    pub(crate) fn in_this_process(&self) -> Reply {
        self.address.get_or_init(|| (self.start)().map_err(|error| format!("{error:#}"))).clone()
    }

    fn request(&self, socket: &Path) -> Result<Reply> {
        let mut host = UnixStream::connect(socket)?;
        writeln!(host, "{}", self.name)?;
        Ok(serde_json::from_reader(host)?)
    }
}

/// Leaks a server, so that it outlives the test that first needed it. Its supervisor removes it when this process exits.
pub(crate) fn keep_running<T>(server: T) {
    Box::leak(Box::new(server));
}
