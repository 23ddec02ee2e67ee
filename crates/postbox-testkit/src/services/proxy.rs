//! A TCP proxy that injects network faults in front of a test server: refused, stalled, delayed and cut connections.
//!
//! It uses threads instead of tasks, so that it keeps working while the runtime under test is blocked, paused or shut
//! down.

use super::free_port;
use super::requests::{Api, Requests};
use anyhow::{Context, Result};
use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// How the proxy treats both new and open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Forwards all traffic.
    Pass,
    /// Closes open connections and refuses new ones, like a stopped server.
    Refuse,
    /// Forwards nothing, not even a close, like a firewall that drops packets. Buffered data is forwarded when the mode
    /// changes, as TCP retransmission would do.
    Silent,
    /// Delays each chunk (up to 64 KiB) by this duration, in both directions.
    Delay(Duration),
    /// Forwards `bytes` bytes from side `of`, closes the connection that reached the limit, and returns to `Pass`. With
    /// zero bytes from the server, a request arrives but its response is lost. Counting starts with the next bytes from
    /// a client, so that a server's keep-alive cannot use up the fault before the request is sent.
    CutAfter { bytes: usize, of: Side },
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Client,
    Server,
}

/// A proxy on a free port of 127.0.0.1. Dropping it closes all connections.
pub struct TcpProxy {
    port: u16,
    shared: Arc<Shared>,
    listener: Option<thread::JoinHandle<()>>,
}

struct Shared {
    upstream: u16,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    mode: Mode,
    listening: bool,
    stopped: bool,
    accepted: usize,
    answered: usize,
    asked: HashMap<u16, usize>,
    open: Vec<(usize, TcpStream)>,
    /// Connections numbered up to this value forward nothing, regardless of the mode.
    hung: usize,
    /// Whether a client has sent data since the mode was set.
    requested: bool,
}

impl TcpProxy {
    /// Starts a proxy to port `upstream` of 127.0.0.1, in [`Mode::Pass`].
    ///
    /// # Errors
    /// There is no free port.
    pub fn start(upstream: u16) -> Result<TcpProxy> {
        TcpProxy::start_on(free_port()?, upstream)
    }

    /// Starts a proxy on a port that [`free_port`] has reserved.
    pub(super) fn start_on(port: u16, upstream: u16) -> Result<TcpProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).context("cannot bind the reserved proxy port")?;
        let state = State {
            mode: Mode::Pass,
            listening: true,
            stopped: false,
            accepted: 0,
            answered: 0,
            asked: HashMap::new(),
            open: Vec::new(),
            hung: 0,
            requested: false,
        };
        let shared = Arc::new(Shared { upstream, state: Mutex::new(state), changed: Condvar::new() });
        let theirs = shared.clone();
        let listener = Some(thread::spawn(move || theirs.listen(listener, port)));
        Ok(TcpProxy { port, shared, listener })
    }

    pub fn port(&self) -> u16 {
        self.port
    }
    /// The current mode. `CutAfter` changes to `Pass` once it has closed a connection.
    pub fn mode(&self) -> Mode {
        self.shared.lock().mode
    }
    /// Connections accepted so far.
    pub fn accepted(&self) -> usize {
        self.shared.lock().accepted
    }
    /// Bytes forwarded from the server so far.
    pub fn answered(&self) -> usize {
        self.shared.lock().answered
    }

    /// For a Kafka upstream: the number of requests of this type that clients have sent, whether forwarded or not.
    pub fn asked(&self, api: Api) -> usize {
        self.shared.lock().asked.get(&(api as u16)).copied().unwrap_or_default()
    }

    /// Changes the mode and waits until it is in effect.
    pub fn set(&self, mode: Mode) {
        let mut state = self.shared.lock();
        state.mode = mode;
        state.requested = false;
        if mode == Mode::Refuse {
            state.cut();
        }
        self.shared.changed.notify_all();
        drop(state);
        if mode == Mode::Refuse {
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)); // wake the listener so that it closes
        }
        let wanted = mode != Mode::Refuse;
        let state = self.shared.lock();
        drop(self.shared.changed.wait_while(state, |s| s.listening != wanted && !s.stopped));
    }

    /// Makes the current connections half-open: they stay connected but never forward data again.
    pub fn hang(&self) {
        let mut state = self.shared.lock();
        state.hung = state.accepted;
    }

    /// Closes the current connections without changing the mode.
    pub fn cut(&self) {
        self.shared.lock().cut();
    }
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.stopped = true;
        state.cut();
        self.shared.changed.notify_all();
        drop(state);
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)); // wake the listener thread so that it exits
        let _ = self.listener.take().map(thread::JoinHandle::join); // the next proxy may bind the same port
    }
}

impl State {
    fn cut(&mut self) {
        for (_, stream) in self.open.drain(..) {
            let _ = stream.shutdown(Shutdown::Both); // the socket may already be closed
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn listen(self: Arc<Self>, mut listener: TcpListener, port: u16) {
        loop {
            let client = listener.accept();
            let mut state = self.lock();
            if state.stopped {
                return;
            }
            if state.mode == Mode::Refuse {
                drop(listener);
                let Some(anew) = self.refuse(state, port) else { return };
                listener = anew;
            } else if let Ok((client, _)) = client {
                state.accepted += 1;
                let number = state.accepted;
                drop(state);
                let shared = self.clone();
                thread::spawn(move || shared.connect(client, number));
            }
        }
    }

    /// Waits until the mode leaves `Refuse`, then listens again. Returns `None` if the proxy stopped or the port is
    /// taken.
    fn refuse(&self, mut state: MutexGuard<'_, State>, port: u16) -> Option<TcpListener> {
        state.listening = false;
        self.changed.notify_all();
        let waiting = self.changed.wait_while(state, |s| s.mode == Mode::Refuse && !s.stopped);
        let mut state = waiting.unwrap_or_else(PoisonError::into_inner);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok().filter(|_| !state.stopped);
        state.listening = true;
        state.stopped |= listener.is_none();
        self.changed.notify_all();
        listener
    }

    /// Connects a client to the upstream server. Closes the client's connection if the server is down.
    fn connect(self: Arc<Self>, client: TcpStream, number: usize) {
        let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, self.upstream)) else { return };
        let (Ok(client2), Ok(server2)) = (client.try_clone(), server.try_clone()) else { return };
        let (Ok(client3), Ok(server3)) = (client.try_clone(), server.try_clone()) else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true)); // a failure only affects speed
        self.lock().open.extend([(number, client3), (number, server3)]);
        let shared = self.clone();
        thread::spawn(move || shared.pump(server2, client2, number, Side::Server));
        self.pump(client, server, number, Side::Client);
    }

    fn pump(&self, mut from: TcpStream, mut to: TcpStream, number: usize, side: Side) {
        let mut buffer = vec![0; 64 << 10];
        let mut requests = Requests::default();
        loop {
            let n = from.read(&mut buffer).unwrap_or(0);
            if side == Side::Client {
                for kind in requests.kinds(&buffer[..n]) {
                    *self.lock().asked.entry(kind).or_default() += 1;
                }
            }
            let Some((n, cut)) = self.pass(n, number, side) else { break };
            if to.write_all(&buffer[..n]).is_err() || n == 0 || cut {
                break;
            }
        }
        // The proxied protocols do not use half-closed connections, so close both directions.
        let mut state = self.lock();
        for (_, stream) in state.open.extract_if(.., |(of, _)| *of == number) {
            let _ = stream.shutdown(Shutdown::Both); // the socket may already be closed
        }
    }

    /// Applies the mode to a chunk of `n` bytes, blocking if required. Returns the number of bytes to forward and
    /// whether to close the connection afterwards, or `None` if the proxy stopped.
    fn pass(&self, n: usize, number: usize, side: Side) -> Option<(usize, bool)> {
        let state = self.lock();
        let silent = |s: &mut State| (s.mode == Mode::Silent || number <= s.hung) && !s.stopped;
        let mut state = self.changed.wait_while(state, silent).unwrap_or_else(PoisonError::into_inner);
        if state.stopped {
            return None;
        }
        state.answered += if side == Side::Server { n } else { 0 };
        state.requested |= side == Side::Client && n > 0;
        match state.mode {
            Mode::Delay(pause) => {
                drop(state);
                thread::sleep(pause);
            }
            Mode::CutAfter { bytes, of } if of == side && n > 0 && state.requested => {
                if n >= bytes {
                    state.mode = Mode::Pass;
                    return Some((bytes, true));
                }
                state.mode = Mode::CutAfter { bytes: bytes - n, of };
            }
            _ => {}
        }
        Some((n, false))
    }
}
