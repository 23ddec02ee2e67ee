//! Keeps a token fresh, and passes each new token to the subscribed Kafka clients.
//!
//! The refresh runs on its own thread and runtime, so it depends neither on the caller's runtime nor on a client being
//! polled. Clients share the token, so replacing a producer costs no request to the provider.

use super::{AuthError, Token, TokenProvider, native};
use rdkafka::client::{Client, ClientContext};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// Long enough for the AWS credential chain to try every source and then assume a role.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest time between two requests, which protects the provider from tokens with a tiny lifetime.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// The longest backoff after a failure. It matches the retry interval of librdkafka's own token refresh.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// A token that is refreshed in the background. The first request is made on first use, and the refresh stops when all
/// clones and subscriptions are dropped.
#[derive(Clone)]
pub struct TokenSource {
    state: Arc<Mutex<State>>,
    /// Dropping the last reference stops the refresh.
    _stop: Arc<Mutex<oneshot::Sender<()>>>,
}

type SetToken = Box<dyn Fn(&Token) + Send>;

#[derive(Default)]
struct State {
    /// What the refresh thread needs, until it starts.
    unstarted: Option<(Arc<dyn TokenProvider>, oneshot::Receiver<()>)>,
    /// The latest token. It stays in use while refreshes fail.
    token: Option<Token>,
    /// The error of the latest request, if that request failed.
    error: Option<AuthError>,
    clients: HashMap<u64, SetToken>,
    next_client: u64,
    /// Dropped when the next request ends.
    waiters: Vec<oneshot::Sender<()>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TokenSource {
    /// Creates a source that gets its tokens from `provider`.
    pub fn new(provider: impl TokenProvider) -> TokenSource {
        let (stop, stopped) = oneshot::channel();
        let state = State { unstarted: Some((Arc::new(provider), stopped)), ..State::default() };
        TokenSource { state: Arc::new(Mutex::new(state)), _stop: Arc::new(Mutex::new(stop)) }
    }

    /// Supplies a Kafka client with the current token and all later ones, until the subscription is dropped. `client`
    /// returns the client of `owner`, which must be configured with `sasl.mechanism=OAUTHBEARER`.
    pub fn subscribe<T, C>(&self, owner: Arc<T>, client: fn(&T) -> &Client<C>) -> Subscription
    where
        T: Send + Sync + 'static,
        C: ClientContext + 'static,
    {
        let set_token = move |token: &Token| {
            if let Err(reason) = native::set_token(client(&owner), token) {
                tracing::warn!(reason, "librdkafka rejected the Kafka token");
            }
        };

        let mut state = self.start();
        if let Some(token) = state.valid_token() {
            set_token(token);
        }

        state.next_client += 1;
        let id = state.next_client;
        state.clients.insert(id, Box::new(set_token));
        Subscription { source: self.clone(), id }
    }

    /// Waits until a valid token is available, or a request for one has failed.
    ///
    /// # Errors
    /// See [`TokenSource::failure`].
    pub async fn ready(&self) -> Result<(), AuthError> {
        let (waiter, request_ended) = oneshot::channel();
        {
            let mut state = self.start();
            if state.valid_token().is_some() {
                return Ok(());
            }
            if let Some(error) = &state.error {
                return Err(error.clone());
            }
            state.waiters.push(waiter);
        }

        // Nothing is ever sent. `record` wakes the waiters by dropping their senders.
        let _ = request_ended.await;
        self.failure().map_or(Ok(()), Err)
    }

    /// Returns the latest request's error, unless an earlier token is still valid.
    pub fn failure(&self) -> Option<AuthError> {
        let state = lock(&self.state);
        state.error.clone().filter(|_| state.valid_token().is_none())
    }

    /// Starts the refresh thread if necessary, and returns the locked state.
    fn start(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        if let Some((provider, stopped)) = state.unstarted.take() {
            let shared = self.state.clone();
            std::thread::spawn(move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(async {
                    tokio::select! {
                        biased; // a stopped source makes no further request
                        _ = stopped => {}
                        () = refresh(provider, &shared) => {}
                    }
                }),
                Err(error) => {
                    let failed = AuthError::new("cannot start the token refresh", "raise the limit on open files");
                    lock(&shared).record(Err(failed.caused_by(error)));
                }
            });
        }
        state
    }
}

impl State {
    fn valid_token(&self) -> Option<&Token> {
        self.token.as_ref().filter(|token| token.remaining().is_some())
    }

    /// Stores the result of a request. An outage is logged when it begins and when it ends.
    fn record(&mut self, result: Result<Token, AuthError>) {
        match result {
            Ok(token) => {
                if self.error.take().is_some() {
                    tracing::info!("Kafka tokens are available again");
                }
                for set_token in self.clients.values() {
                    set_token(&token);
                }
                self.token = Some(token);
            }
            Err(error) => {
                // Compare hints, because a provider's error description may contain a request id.
                if self.error.as_ref().is_none_or(|previous| previous.hint != error.hint) {
                    tracing::warn!(%error, "cannot get a Kafka token, retrying");
                }
                self.error = Some(error);
            }
        }
        self.waiters.clear();
    }
}

/// Fetches tokens until the future is dropped.
async fn refresh(provider: Arc<dyn TokenProvider>, state: &Mutex<State>) {
    let mut backoff = DELAY_MIN;
    loop {
        let result = fetch(provider.clone()).await;
        let delay = match &result {
            // librdkafka re-authenticates at 90% of a session's lifetime. Refreshing at 50% leaves time for retries.
            Ok(token) => {
                backoff = DELAY_MIN;
                (token.remaining().unwrap_or_default() / 2).max(DELAY_MIN)
            }
            Err(_) => {
                let doubled = (backoff * 2).min(BACKOFF_MAX);
                std::mem::replace(&mut backoff, doubled)
            }
        };

        lock(state).record(result);
        tokio::time::sleep(delay).await;
    }
}

/// Makes one request. It runs in a task, so that a panic in the provider does not end the refresh.
async fn fetch(provider: Arc<dyn TokenProvider>) -> Result<Token, AuthError> {
    let request = tokio::spawn(async move { tokio::time::timeout(FETCH_TIMEOUT, provider.fetch()).await });
    let Ok(response) = request.await else {
        return Err(AuthError::new("the token provider panicked", "see the panic message on standard error"));
    };
    let token = response.map_err(|_| {
        let problem = format!("no token arrived within {} seconds", FETCH_TIMEOUT.as_secs());
        AuthError::new(problem, "check the network path to the identity provider")
    })??;

    match token.remaining() {
        Some(_) => Ok(token),
        None => Err(AuthError::new("the new token has already expired", "check this machine's clock and credentials")),
    }
}

/// Supplies one client with tokens. It holds a reference to the client, and releases that reference when dropped.
#[must_use = "dropping the subscription stops the supply of tokens"]
pub struct Subscription {
    source: TokenSource,
    id: u64,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Destroying a client blocks, so release the lock first.
        let client = lock(&self.source.state).clients.remove(&self.id);
        drop(client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::TokenFuture;
    use std::time::SystemTime;
    use tokio::time::Instant;

    /// Answers each request with the next scripted lifetime in seconds, or with an error for `None`. Requests beyond the
    /// script hang, and so time out.
    struct Scripted {
        lifetimes: Vec<Option<u64>>,
        requests: Arc<Mutex<Vec<Instant>>>,
    }

    fn scripted(lifetimes: &[Option<u64>]) -> Scripted {
        Scripted { lifetimes: lifetimes.to_vec(), requests: Arc::default() }
    }

    fn token(seconds: u64) -> Token {
        Token::new("hunter2".into(), "relay", SystemTime::now() + Duration::from_secs(seconds))
    }

    impl TokenProvider for Scripted {
        fn fetch(&self) -> TokenFuture<'_> {
            let mut requests = self.requests.lock().unwrap();
            requests.push(Instant::now());
            match self.lifetimes.get(requests.len() - 1).copied() {
                Some(lifetime) => {
                    Box::pin(async move { lifetime.map(token).ok_or(AuthError::new("refused", "retry")) })
                }
                None => Box::pin(std::future::pending()),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refreshes_at_half_the_lifetime_and_backs_off_after_failures() {
        let provider = scripted(&[Some(3_600), None, None, None, None, None, Some(3_600), None]);
        let requests = provider.requests.clone();
        let state = Mutex::default();

        // This covers two waits of 1,800 seconds, the backoffs, and the timeout of a request beyond the script.
        let _ = tokio::time::timeout(Duration::from_secs(3_700), refresh(Arc::new(provider), &state)).await;

        let requests = requests.lock().unwrap();
        let delays: Vec<u64> = requests.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
        // A token expires by the system clock, which is not paused, so slightly less than its full lifetime remains.
        assert!((1_700..=1_800).contains(&delays[0]), "{delays:?}");
        assert_eq!(delays[1..6], [1, 2, 4, 8, 10]);
        assert_eq!(delays[7], 1, "a success resets the backoff");
        assert!(lock(&state).error.as_ref().unwrap().problem.contains("no token arrived within 10 seconds"));
    }

    #[tokio::test]
    async fn a_failed_refresh_matters_only_after_the_token_expires() {
        let source = TokenSource::new(scripted(&[Some(3_600)]));
        source.ready().await.unwrap();

        lock(&source.state).record(Err(AuthError::new("refused", "retry")));
        assert!(source.failure().is_none() && source.ready().await.is_ok());

        lock(&source.state).token.as_mut().unwrap().expires_at = SystemTime::UNIX_EPOCH;
        assert_eq!(source.ready().await.unwrap_err().to_string(), "refused; hint: retry");
        assert!(!format!("{:?}", token(1)).contains("hunter2"));
    }
}
