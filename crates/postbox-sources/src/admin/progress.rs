//! Carries progress reports to a callback that cannot move to the thread or task that does the work.

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// Runs `work`, and calls `report` with each value that it sends.
/// Returns once `work` has finished and every clone of the sender is dropped.
pub(crate) async fn forward<T, F: Future>(
    work: impl FnOnce(UnboundedSender<T>) -> F,
    mut report: impl FnMut(T),
) -> F::Output {
    let (sender, mut receiver) = unbounded_channel();
    let reporting = async {
        while let Some(value) = receiver.recv().await {
            report(value);
        }
    };

    let (output, ()) = tokio::join!(work(sender), reporting);
    output
}
