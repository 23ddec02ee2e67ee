//! The web dashboard and its JSON API, on a listener of their own.
//!
//! `guard` checks each request, `api` answers it through the service layer, and `assets` serves the pages. The server has
//! its own thread and its own database connections, so that no request can delay a lease renewal.
//!
//! With `[tenants]`, `scope` gives each request the service of the tenant that it names, which `tenants` keeps for a
//! short time. `summary` lists all tenants from the shared `survey`.

mod api;
mod assets;
mod error;
mod guard;
mod health;
mod operations;
mod parameters;
mod sampler;
mod scope;
mod stack;
mod summary;
mod survey;
mod tenants;

use crate::config::{DashboardSection, Listen, Settings, show_duration};
use crate::failure::Failure;
use crate::http::connection_limit::LimitedListener;
use crate::monitor::Monitor;
use axum::http::StatusCode;
use error::ApiError;
use postbox_sources::admin::Filter;
use scope::Scopes;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// One below the port for metrics.
const DEFAULT_PORT: u16 = 7677;
const CONNECTIONS_MAX: usize = 64;
/// The most API requests that use the databases at once.
const QUERIES_MAX: usize = 4;
/// Gives the database time to report its own timeout, which leaves the connection usable.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// A running server. Dropping it stops the server.
pub(crate) struct Dashboard {
    address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

/// What all requests share.
struct App {
    settings: Settings,
    scopes: Scopes,
    section: DashboardSection,
    /// The monitors of the relay in this process. Empty if the dashboard runs alone.
    monitors: Arc<[Monitor]>,
    queries: Semaphore,
    /// Held while a retry, discard or replay runs.
    operation: Arc<Semaphore>,
}

impl Dashboard {
    /// Returns `None` if there is no section, or the section turns the dashboard off.
    pub(crate) fn start(
        settings: &Settings,
        section: Option<&DashboardSection>,
        monitors: Arc<[Monitor]>,
    ) -> Result<Option<Dashboard>, Failure> {
        let Some(section) = section.filter(|section| section.listen != Some(Listen::Off)) else { return Ok(None) };
        section.validate()?;

        let listener = bind(section.listen)?;
        let app = App {
            settings: settings.clone(),
            scopes: Scopes::new(settings),
            section: section.clone(),
            monitors,
            queries: Semaphore::new(QUERIES_MAX),
            operation: Arc::new(Semaphore::new(1)),
        };

        let dashboard =
            spawn(listener, app).map_err(|error| Failure::failed(format!("could not start the dashboard: {error}")))?;
        tracing::info!("dashboard: {}", dashboard.url());
        Ok(Some(dashboard))
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }
}

/// A configured address must be free. Without one, any free port will do, so that several processes can share a host.
fn bind(listen: Option<Listen>) -> Result<TcpListener, Failure> {
    let (address, listener) = match listen {
        Some(Listen::At(address)) => (address, TcpListener::bind(address)),
        _ => {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
            (address, TcpListener::bind(address).or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))))
        }
    };

    listener.map_err(|error| {
        Failure::failed(format!("dashboard.listen: cannot listen on {address}: {error}"))
            .remedy("set a free address of this host; without the key, the dashboard picks a free port")
    })
}

fn spawn(listener: TcpListener, app: App) -> std::io::Result<Dashboard> {
    let address = listener.local_addr()?;
    listener.set_nonblocking(true)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _context = runtime.enter();
        tokio::net::TcpListener::from_std(listener)?
    };

    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name("dashboard".into()).spawn(move || {
        runtime.block_on(serve(listener, Arc::new(app), stopped));
        runtime.shutdown_background();
    })?;
    Ok(Dashboard { address, _stop: stop })
}

async fn serve(listener: tokio::net::TcpListener, app: Arc<App>, stopped: oneshot::Receiver<()>) {
    let routes = guard::protect(&app, api::routes(), assets::routes()).with_state(app.clone());
    tokio::select! {
        biased; // a stop wins over new requests
        _ = stopped => {}
        () = run_in_background(&app) => {}
        result = axum::serve(LimitedListener::new(listener, CONNECTIONS_MAX), routes) => {
            tracing::warn!(?result, "the dashboard stopped");
        }
    }
}

/// Samples the status for the charts or, with tenants, closes their unused connections. Runs until the future is dropped.
async fn run_in_background(app: &App) {
    match &app.scopes {
        Scopes::One(scope) => sampler::run(app, scope).await,
        // Sampling without viewers would keep connecting to every tenant.
        Scopes::Tenants { tenants, .. } => tenants.sweep().await,
    }
}

impl App {
    /// Waits until fewer than `QUERIES_MAX` requests use the databases.
    async fn permit(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        let acquired = tokio::time::timeout(self.section.query_timeout, self.queries.acquire()).await;

        acquired.ok().and_then(Result::ok).ok_or_else(|| {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "the dashboard is busy with other queries").hint("try again")
        })
    }

    /// Runs database work within the limits on concurrency and time.
    async fn query<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        let timeout = self.section.query_timeout;
        let _permit = self.permit().await?;

        let started = Instant::now();
        match tokio::time::timeout(timeout + TIMEOUT_MARGIN, work).await {
            // An error this late is the database's own timeout, which each database words differently.
            Ok(result) if result.is_ok() || started.elapsed() < timeout => result,
            _ => {
                let problem = format!("the database did not answer within {}", show_duration(timeout));
                let hint =
                    "narrow the search, create an index with `postbox events index`, or raise dashboard.query_timeout";
                Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, problem).hint(hint))
            }
        }
    }

    /// A filter that matches all events, with the query timeout.
    fn filter(&self) -> Filter {
        let mut filter = Filter::default();
        filter.timeout = Some(self.section.query_timeout);
        filter
    }
}
