//! A rolling upgrade from the last release under load, and its rollback. Each replica is `postbox run --setup` with the program
//! `shop.py`, and has the binary and the Python library of one release.

use super::release;
use crate::libraries::prepare;
use crate::support::harness::{POSTBOX, Running, until};
use crate::support::site::{Server, Site};
use crate::support::terminal::ROOT;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/compatibility/shop.py");

/// Few orders, so that the replicas often change and bill the same one.
const ORDERS: usize = 10;

/// How many further invoices show that a replica works.
const PROGRESS: i64 = 20;

struct Release {
    binary: PathBuf,
    /// The top folder of its repository.
    root: PathBuf,
}

struct Replica {
    name: String,
    process: Running,
}

impl Replica {
    fn start(site: &Site, release: &Release, name: String) -> Replica {
        let environment = site.folder.command(&[]);
        let mut command = Command::new(&release.binary);

        command.args(["run", "--setup", "--", &format!("{ROOT}/clients/python/.venv/bin/python"), PROGRAM]);
        command.args([&name, site.schema(), &ORDERS.to_string()]);
        command.env_clear().envs(environment.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.env("PYTHONPATH", release.root.join("clients/python/src")).env("POSTBOX__HTTP__LISTEN", "off");
        command.current_dir(site.folder.path()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        Replica { name, process: site.folder.spawn(&mut command) }
    }

    fn wait_for_invoices(&mut self, site: &Site) {
        let count = || site.number(&format!("SELECT count(*) FROM invoices WHERE replica = '{}'", self.name));
        let before = count();

        until(&format!("{} bills orders", self.name), || {
            assert!(!self.process.has_exited(), "{} has exited", self.name);
            count() >= before + PROGRESS
        });
    }

    fn stop(mut self) {
        self.process.signal("TERM");
        let code = self.process.wait();

        let log = self.process.stderr.text();
        assert!(code == 0 && !log.contains("Traceback"), "{} has ended with {code}:\n{log}", self.name);
    }
}

/// Replaces one replica after the other. Each new one runs beside the one that it replaces, and both must keep working.
fn deploy(site: &Site, replicas: &mut Vec<Replica>, release: &Release, name: &str) {
    for number in 0..replicas.len() {
        replicas.push(Replica::start(site, release, format!("{name}-{number}")));

        for replica in replicas.iter_mut().rev() {
            replica.wait_for_invoices(site);
        }
        replicas.remove(0).stop();
    }

    for replica in replicas {
        replica.wait_for_invoices(site);
    }
}

fn create_tables(site: &Site) {
    let orders = Vec::from_iter((0..ORDERS).map(|id| format!("({id}, 0)"))).join(", ");

    // `invoices` has no key on the order, so that a repeated effect shows as a second row.
    site.sql(&format!(
        "CREATE TABLE stop (id int);
         CREATE TABLE invoices (id serial PRIMARY KEY, order_id int, version int, replica text);
         CREATE TABLE orders (id int PRIMARY KEY, version int);
         INSERT INTO orders VALUES {orders}"
    ));
}

fn assert_one_invoice_for_each_change(site: &Site) {
    for order in 0..ORDERS {
        let changes = site.number(&format!("SELECT version FROM orders WHERE id = {order}"));
        let billed = site.sql(&format!("SELECT version FROM invoices WHERE order_id = {order} ORDER BY id"));

        assert_eq!(billed.concat(), Vec::from_iter((1..=changes).map(|version| version.to_string())), "order {order}");
    }
}

fn an_upgrade_and_its_rollback_give_one_effect_per_event(server: Server) {
    let last = Release { binary: release::binary(), root: release::files() };
    let current = Release { binary: POSTBOX.into(), root: ROOT.into() };
    prepare("python");

    let site = Site::new(server);
    create_tables(&site);

    let mut replicas = Vec::new();
    for number in 0..2 {
        let mut replica = Replica::start(&site, &last, format!("last-{number}"));
        replica.wait_for_invoices(&site);
        replicas.push(replica);
    }

    deploy(&site, &mut replicas, &current, "upgraded");
    deploy(&site, &mut replicas, &last, "rolled-back");
    deploy(&site, &mut replicas, &current, "upgraded-again");

    site.sql("INSERT INTO stop VALUES (1)");
    let unbilled = "SELECT (SELECT sum(version) FROM orders) - (SELECT count(*) FROM invoices)";
    until("all changes are billed", || site.number(unbilled) <= 0);
    replicas.into_iter().for_each(Replica::stop);

    assert_one_invoice_for_each_change(&site);
    site.folder.ok(&["check"]);
}

crate::support::site::on_all_servers! { an_upgrade_and_its_rollback_give_one_effect_per_event }
