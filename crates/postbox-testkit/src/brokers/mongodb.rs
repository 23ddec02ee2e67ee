//! MongoDB from conda-forge: a replica set of one member that tests share, and servers that a test controls.

use crate::services::shared::{Address, Shared, keep_running};
use crate::services::supervisor::Supervisor;
use crate::services::{cache, free_port};
use anyhow::{Context, Result, anyhow, ensure};
use mongodb::Client;
use mongodb::bson::{Document, doc};
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(crate) static SHARED: Shared = Shared::new("MongoDB", start_shared);

/// How long an election or a recovery may take.
const ROLE_TIMEOUT: Duration = Duration::from_secs(120);

// The fields in the reply to `hello` that give a server's role. A standalone server reports itself as the primary.
const PRIMARY: &str = "isWritablePrimary";
const SECONDARY: &str = "secondary";

pub(super) fn program() -> Result<PathBuf> {
    Ok(cache::conda("mongodb=8.0")?.join("mongod"))
}

/// The folder of `mongodump` and `mongorestore`.
pub fn tools() -> Result<PathBuf> {
    cache::conda("mongo-tools=100.13")
}

fn start_shared() -> Result<Address> {
    let Mongod { server, port } = Mongod::single_member(&[])?;
    let address = server.address(&[port]);
    keep_running(server);
    Ok(address)
}

/// The URL of a new database on the shared replica set. A test that affects the whole server, for example with `applyOps`
/// or a failpoint, needs a [`Mongod`] of its own.
pub fn shared_database() -> Result<String> {
    Ok(url(&SHARED.address()?.ports, &format!("test_{}", uuid::Uuid::now_v7().simple())))
}

/// The URL of a database on the members with these ports.
pub fn url(ports: &[u16], database: &str) -> String {
    let hosts = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    format!("mongodb://{}/{database}", hosts.join(","))
}

/// Runs a future on a thread of its own, so that both synchronous and asynchronous tests can call it.
fn block_on<T: Send>(future: impl Future<Output = Result<T>> + Send) -> Result<T> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future);
    std::thread::scope(|scope| scope.spawn(run).join()).map_err(|_| anyhow!("a MongoDB command has panicked"))?
}

/// A running server. Dropping it kills it and removes its folder.
pub struct Mongod {
    server: Supervisor,
    pub port: u16,
}

impl Mongod {
    /// A server with these further arguments. Without `--replSet`, it is standalone.
    pub fn start(arguments: &[&str]) -> Result<Mongod> {
        let port = free_port()?;
        let program = program()?.display().to_string();

        // By default, a transaction that waits 5 ms for a lock is aborted, which a busy machine can cause at any time.
        // With the smallest cache, the server may refuse a transaction that writes a document of 16 MiB.
        // `enableTestCommands` lets tests inject errors with `failCommand`. The supervisor fills in `{folder}`.
        let defaults = format!(
            "--dbpath {{folder}} --bind_ip 127.0.0.1 --port {port} --nounixsocket --wiredTigerCacheSizeGB 1 \
             --setParameter diagnosticDataCollectionEnabled=false --setParameter enableTestCommands=1 \
             --setParameter maxTransactionLockRequestTimeoutMillis=10000"
        );
        let command =
            Vec::from_iter([&*program].into_iter().chain(defaults.split(' ')).chain(arguments.iter().copied()));

        let mut server = Supervisor::in_folder("MongoDB", &command, Vec::new())?;
        server.start_on(port)?;
        Ok(Mongod { server, port })
    }

    /// The primary of a new replica set that has no other member.
    pub fn single_member(arguments: &[&str]) -> Result<Mongod> {
        let mut members = Mongod::replica_set(1, arguments)?;
        Ok(members.remove(0))
    }

    /// The members of a new replica set that has a primary.
    pub fn replica_set(members: usize, arguments: &[&str]) -> Result<Vec<Mongod>> {
        let arguments = [&["--replSet", "rs0"], arguments].concat();
        let all: Vec<Mongod> = (0..members).map(|_| Mongod::start(&arguments)).collect::<Result<_>>()?;

        let member = |(id, member): (i32, &Mongod)| doc! { "_id": id, "host": format!("127.0.0.1:{}", member.port) };
        let members = Vec::from_iter((0..).zip(&all).map(member));
        let settings = doc! { "electionTimeoutMillis": 3_000 };
        all[0].run(doc! { "replSetInitiate": { "_id": "rs0", "members": members, "settings": settings } })?;

        Mongod::primary(&all)?;
        Ok(all)
    }

    /// Waits for a primary, and returns its index.
    pub fn primary(members: &[Mongod]) -> Result<usize> {
        Mongod::wait_for_role(members, &[PRIMARY]).context("no primary was elected")
    }

    /// Waits until a member has one of these roles, and returns its index.
    fn wait_for_role(members: &[Mongod], roles: &[&str]) -> Result<usize> {
        let deadline = Instant::now() + ROLE_TIMEOUT;

        loop {
            if let Some(index) = members.iter().position(|member| member.has_any_role(roles)) {
                return Ok(index);
            }
            ensure!(Instant::now() < deadline, "no member reports any of {roles:?}:\n{}", members[0].server.log_tail());
            crate::blocking_poll_pause();
        }
    }

    fn has_any_role(&self, roles: &[&str]) -> bool {
        // The driver would wait for a killed server until its own timeout.
        if !self.server.running() {
            return false;
        }

        let hello = self.run(doc! { "hello": 1 });
        hello.is_ok_and(|hello| roles.iter().any(|role| hello.get_bool(role).unwrap_or(false)))
    }

    /// Runs a command on this server's `admin` database.
    pub fn run(&self, command: Document) -> Result<Document> {
        let url = url(&[self.port], "admin?directConnection=true");
        block_on(async move { Ok(Client::with_uri_str(url).await?.database("admin").run_command(command).await?) })
    }

    pub fn kill(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Starts a killed server again, on the same data, and waits until it has recovered. Until then, a member of a replica
    /// set votes but acknowledges no write, so killing another member could stall the writers.
    pub fn restart(&mut self) -> Result<()> {
        self.server.start_on(self.port)?;

        Mongod::wait_for_role(std::slice::from_ref(self), &[PRIMARY, SECONDARY])
            .context("the server has not recovered")?;
        Ok(())
    }
}
