//! The socket between the supervisor and the relay, which is the relay's standard input. The system closes it when
//! either process dies, so the other one notices even a SIGKILL.

use super::application::Application;
use rustix::process::Pid;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// The messages, in the order in which they are sent.
pub(super) enum Message {
    /// From the relay: the application may start.
    Ready,
    Started(Application),
    /// The application and its children have exited.
    Exited,
}

/// A message is one number. As in `kill`, a positive one is a process, and a negative one is a process group.
const READY: i32 = 0;
const EXITED: i32 = i32::MAX;

pub(super) struct Link(UnixStream);

impl Link {
    /// The supervisor's end, and the relay's standard input.
    pub(super) fn pair() -> io::Result<(Link, Stdio)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        Ok((Link::new(ours.into())?, OwnedFd::from(theirs).into()))
    }

    pub(super) fn from_stdin() -> io::Result<Link> {
        Link::new(io::stdin().as_fd().try_clone_to_owned()?)
    }

    fn new(socket: OwnedFd) -> io::Result<Link> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Link)
    }

    /// Ignores a failed write. It means that the other process has died, which the sender detects separately.
    pub(super) async fn send(&mut self, message: Message) {
        let number = match message {
            Message::Ready => READY,
            Message::Started(Application { pid, has_own_group: true }) => -pid.as_raw_pid(),
            Message::Started(Application { pid, has_own_group: false }) => pid.as_raw_pid(),
            Message::Exited => EXITED,
        };
        let _ = self.0.write_i32(number).await;
    }

    /// `None` means that the other process has closed the link, or died.
    pub(super) async fn receive(&mut self) -> Option<Message> {
        Some(match self.0.read_i32().await.ok()? {
            READY => Message::Ready,
            EXITED => Message::Exited,
            number => Message::Started(Application { pid: Pid::from_raw(number.abs())?, has_own_group: number < 0 }),
        })
    }
}
