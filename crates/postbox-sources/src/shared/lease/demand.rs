//! Connects the engine's reads with the task that answers them. The engine may cancel a read, and the task never notices.
//!
//! The task is the reader that a source runs during one lease term. `M` is the source's position after a page.

use postbox_engine::{LogPage, SourceError};
use tokio::sync::{Mutex, mpsc, oneshot};

type Answer<M> = Result<LogPage<M>, SourceError>;

/// One read of the engine.
struct Request<M> {
    events_max: usize,
    reply: oneshot::Sender<Answer<M>>,
}

/// The engine's end.
pub struct Requests<M> {
    sender: mpsc::UnboundedSender<Request<M>>,
    /// The answer to a cancelled read, which the next read takes.
    awaited: Mutex<Option<oneshot::Receiver<Answer<M>>>>,
}

/// The task's end.
pub struct Demand<M> {
    receiver: mpsc::UnboundedReceiver<Request<M>>,
    /// The request that has been received and not answered yet.
    open: Option<Request<M>>,
}

impl<M> Requests<M> {
    /// Creates both ends, for one lease term.
    pub fn channel() -> (Requests<M>, Demand<M>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Requests { sender, awaited: Mutex::default() }, Demand { receiver, open: None })
    }

    /// Asks for a page and waits for it. Returns `None` if the task has stopped. Cancel-safe.
    pub async fn read(&self, events_max: usize) -> Option<Answer<M>> {
        let mut awaited = self.awaited.lock().await;
        let receiver = awaited.get_or_insert_with(|| {
            let (reply, receiver) = oneshot::channel();
            let _ = self.sender.send(Request { events_max, reply }); // a failure drops `reply`
            receiver
        });

        let answer = receiver.await;
        *awaited = None;
        answer.ok()
    }
}

impl<M> Demand<M> {
    /// The most events that the engine is waiting for, if it is waiting.
    pub fn current(&mut self) -> Option<usize> {
        if self.open.is_none() {
            self.open = self.receiver.try_recv().ok();
        }

        self.open.as_ref().map(|request| request.events_max)
    }

    /// Waits until the engine wants a page, and returns the most events that it may have. Cancel-safe.
    pub async fn wait(&mut self) -> usize {
        if self.open.is_none() {
            self.open = self.receiver.recv().await;
        }

        match &self.open {
            Some(request) => request.events_max,
            None => std::future::pending().await, // the term is ending, and aborts the task
        }
    }

    /// Waits for a request, and answers it.
    pub async fn answer(&mut self, answer: Answer<M>) {
        self.wait().await;
        if let Some(request) = self.open.take() {
            let _ = request.reply.send(answer); // the receiver lives as long as the term
        }
    }
}
