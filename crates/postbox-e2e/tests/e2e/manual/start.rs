//! A new user's first steps, as printed: the README's example, and the tutorial.

use crate::libraries::packages;
use crate::manual::guide::listings;
use crate::support::edition::Edition;
use crate::support::harness::{Running, until};
use crate::support::site::Site;
use crate::support::terminal::{ROOT, Terminal};
use postbox_testkit::brokers::redis::{self, Redis};
use postbox_testkit::page;
use postbox_testkit::services::{PgBouncer, PgVersion, Postgres};

const TUTORIAL: &str = "docs/start/tutorial.md";

/// The exit codes that stand for a death by signal: 128 plus the signal's number.
const EXIT_SIGINT: i32 = 128 + 2;
const EXIT_SIGKILL: i32 = 128 + 9;

#[test]
fn the_pages_code_is_that_of_the_quick_starts() {
    let quick_start = |path| page(&format!("clients/{path}"));

    assert_eq!(listings(page("README.md"), "python"), [quick_start("python/quickstart/app.py")]);
    assert_eq!(listings(page("README.md"), "ts"), [quick_start("typescript/quickstart/app.mts")]);

    let programs = ["python/quickstart/events.py", "python/quickstart/place.py", "python/quickstart/slow_bill.py"];
    assert_eq!(listings(page(TUTORIAL), "python"), programs.map(quick_start));
}

#[test]
fn the_readme_applies_an_event_in_python() {
    readme_applies_an_event(&Edition::current(), "app.py");
}

#[test]
fn full_tier_the_readme_applies_an_event_in_typescript() {
    readme_applies_an_event(&Edition::current(), "app.mts");
}

#[test]
fn the_readme_needs_only_a_pooler_in_python() {
    readme_needs_only_a_pooler("app.py");
}

#[test]
fn full_tier_the_readme_needs_only_a_pooler_in_typescript() {
    readme_needs_only_a_pooler("app.mts");
}

pub(crate) fn readme_applies_an_event(edition: &Edition, file: &str) {
    let port = Postgres::shared(PgVersion::installed()).port();
    run_readme(edition, file, port, assert_bills);
}

fn readme_needs_only_a_pooler(file: &str) {
    // Enough events that a driver would start to prepare the handler's statement.
    const PUBLISH: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', 'a', 'order.placed', json_build_object('id', gen_random_uuid(), 'total', 1)
        FROM generate_series(1, 60)";

    // This pooler uses its sessions in turn, so that even a lone client changes sessions between transactions.
    let pooler = PgBouncer::start_rotating(Postgres::shared(PgVersion::installed()).port()).unwrap();

    run_readme(&Edition::current(), file, pooler.port(), |running, site| {
        running.stdout.wait_for("billing order");
        site.sql(PUBLISH);
        // The example's own order is the 61st.
        until("all are billed", || site.sql("SELECT count(*) FROM invoices") == [["61"]]);
        assert_bills(running, site);

        // Leftovers are the state that clients have left in the pool's sessions, such as `LISTEN`.
        assert_eq!(pooler.leftovers(&site.database).unwrap(), [""; 0]);
    });
}

/// Runs the commands for the example `file` in a fresh copy of the libraries. The binary under test stands for
/// `cargo postbox`. `verify` gets the last command and its database.
fn run_readme(edition: &Edition, file: &str, port: u16, verify: impl FnOnce(Running, &Site)) {
    let readme = edition.page("README.md");
    let commands = listings(readme, "sh").into_iter().find(|block| block.contains(file)).unwrap();

    // Several tests may create the README's database on one server.
    let commands = commands.replace("postbox_example", &postbox_testkit::unique_name("example").replace('-', "_"));
    let (setup, arguments) = commands.split_once("cargo postbox").unwrap();
    let database = setup.lines().find_map(|line| line.strip_prefix("createdb ")).unwrap();

    let terminal = Terminal::new(None);
    terminal.run(&format!("(cd '{ROOT}' && git ls-files clients 'LICENSE-*' | tar -cT -) | tar -x"));
    terminal.write("clients/python/quickstart/app.py", listings(readme, "python")[0]);
    terminal.write("clients/typescript/quickstart/app.mts", listings(readme, "ts")[0]);

    // The terminal's role has the name of its database, and may create others.
    let login = format!("export PGHOST=127.0.0.1 PGPORT={port} PGUSER={}", terminal.database);
    terminal.run(&format!("{login}\nstate=$PWD/state\n{setup}export -p >\"$state\""));

    // This shell continues with the variables and the folder of the first.
    let running = terminal.start(&format!(". ./state\ncd \"$PWD\"\nsetsid postbox {arguments}"));
    verify(running, &Site::existing(database));
}

/// Waits for the example's invoice, and then checks that Ctrl-C stops the command. Ctrl-C signals a whole process group, so
/// the callers start the command with `setsid`.
fn assert_bills(mut running: Running, site: &Site) {
    let billed = "SELECT total FROM invoices JOIN orders USING (total) WHERE order_id = id";
    running.stdout.wait_for("billing order");
    until("the order is billed", || site.sql(billed) == [["10"]]);

    running.signal_group("INT");
    assert!([0, EXIT_SIGINT].contains(&running.wait()), "{}", running.stderr.text());
}

#[test]
fn full_tier_the_packages_apply_an_event_in_python() {
    packages_apply_an_event("python", "python", "app.py", "python3 -m venv .venv; . .venv/bin/activate");
}

#[test]
fn full_tier_the_packages_apply_an_event_in_typescript() {
    packages_apply_an_event("typescript", "ts", "app.mts", "echo {} > package.json");
}

/// `project` creates or enters the reader's empty project.
fn packages_apply_an_event(library: &str, language: &str, file: &str, project: &str) {
    let readme = page("README.md");
    let commands =
        listings(page("docs/start/install.md"), "sh").into_iter().find(|block| block.contains(file)).unwrap();
    let [install, export, run] = Vec::from_iter(commands.lines())[..] else { panic!("expected three commands") };

    let terminal = Terminal::new(Some(packages(library)));
    gather_packages(&terminal);
    terminal.write(file, listings(readme, language)[0]);
    // `.bin/postbox` links to the binary under test. Removing it leaves only the one that the package installs.
    terminal.run(&format!("{project}\nrm .bin/postbox\nPACKAGES=$PWD/dist\n{install}"));

    assert_bills(terminal.start(&format!("{project}\n{export}\nsetsid {run}")), &terminal);
}

/// Puts the library's package files and those of the binary into the folder `dist`, as `cargo x dist` does.
fn gather_packages(terminal: &Terminal) {
    let version = env!("CARGO_PKG_VERSION");
    terminal.run(&format!(
        r#"mkdir dist; cp "$PACKAGES"/postbox* dist
           if [ ! -e dist/postbox-cli-{version}.tgz ]; then
             mkdir -p prefix/bin prefix/share/doc/postbox
             strip -o prefix/bin/postbox .bin/postbox
             cp '{ROOT}'/LICENSE-* prefix/share/doc/postbox
             touch prefix/share/doc/postbox/third-party-notices
             '{ROOT}/clients/cli/package' "$PWD/prefix" {version} dist
           fi"#
    ));
}

#[test]
fn full_tier_the_python_tutorial_bills_each_order_once() {
    tutorial_bills_each_order_once(&Edition::current());
}

pub(crate) fn tutorial_bills_each_order_once(edition: &Edition) {
    let tutorial = edition.page(TUTORIAL);
    let blocks = listings(tutorial, "sh");
    let (blocks, moving) = blocks.split_at(12);
    let [_install, library, tables, run, place, kill, invoices, inspect, dashboard, _server, restart, place_last] =
        *blocks
    else {
        panic!("unexpected number of shell blocks")
    };

    let terminal = Terminal::new(None);
    for (name, code) in ["events.py", "place.py", "bill.py"].into_iter().zip(listings(tutorial, "python")) {
        terminal.write(name, code);
    }
    terminal.run(&format!("CHECKOUT='{ROOT}'\n{library}{tables}"));

    let environment = format!(". .venv/bin/activate\n{}\n", tables.lines().next().unwrap());
    let in_second_terminal = |commands: &str| terminal.run(&format!("{environment}{commands}"));
    let billed = |count: usize| until("the order is billed", || terminal.sql("TABLE invoices").len() == count);

    let mut worker = terminal.start(&format!("{environment}{run}"));
    worker.stderr.wait_for("lease acquired");
    in_second_terminal(place);
    billed(1);

    // The handler prints its process id and then sleeps for 15 seconds, so the kill comes before its commit.
    let (place_second, kill) = kill.split_once('\n').unwrap();
    in_second_terminal(place_second);
    let line = worker.stdout.wait_for("billing order 2");
    in_second_terminal(&kill.replace("PROCESS", line.rsplit(' ').next().unwrap()));
    assert_eq!(worker.wait(), EXIT_SIGKILL);
    assert_eq!(terminal.sql("TABLE invoices").len(), 1);

    let worker = terminal.start(&format!("{environment}{run}"));
    billed(2);
    let table = in_second_terminal(invoices).replace(" \n", "\n");
    assert!(table.contains(listings(tutorial, "text")[0]), "{table}");

    let event_id = &terminal.sql("SELECT event_id FROM postbox.outbox ORDER BY id DESC")[0][0];
    assert!(in_second_terminal(&inspect.replace("EVENT_ID", event_id)).contains("applied"));

    let dashboard = terminal.start(&format!("{environment}{dashboard}"));
    dashboard.stderr.wait_for("http://127.0.0.1:");
    dashboard.stop();
    worker.stop();

    let broker = Redis::start().unwrap();
    let config = listings(tutorial, "toml")[0].replace("redis://localhost", &redis::url(broker.port));
    terminal.write("postbox.toml", &config);
    let worker = terminal.start(&format!("{environment}{restart}"));
    in_second_terminal(place_last.lines().next().unwrap());
    billed(3);
    worker.stop();

    // Only the third order was placed after the switch to Redis.
    let entries: usize = tokio::runtime::Runtime::new().unwrap().block_on(broker.run("XLEN order")).unwrap();
    assert_eq!(entries, 1);
    assert_eq!(terminal.sql("SELECT order_id FROM invoices ORDER BY 1"), [["1"], ["2"], ["3"]]);

    // The last release's tutorial ends here.
    let [move_billing, relay, run_billing] = *moving else { return assert!(moving.is_empty()) };

    let database = format!("{}_billing", terminal.database);
    let url = format!("{}@127.0.0.1:{}/{database}", terminal.database, terminal.postgres().port());
    let billing = listings(tutorial, "toml")[1].replace("redis://localhost", &redis::url(broker.port));
    terminal.write("billing.toml", &billing.replace("shop@localhost/tutorial_billing", &url));
    in_second_terminal(&move_billing.replace("DATABASE tutorial_billing", &format!("DATABASE {database}")));

    terminal.write("postbox.toml", config.split("[receive.billing]").next().unwrap());
    let _running = [relay, run_billing].map(|command| terminal.start(&format!("{environment}{command}")));
    in_second_terminal("python place.py 4 40");

    let billing = Site::existing(&database);
    billing.wait_for_sql("SELECT max(order_id) FROM invoices", "4");
    assert_eq!(billing.sql("SELECT order_id FROM invoices ORDER BY 1"), [["1"], ["2"], ["3"], ["4"]]);
}

#[cfg(feature = "server-tests")]
#[test]
fn the_commands_for_development_empty_a_database() {
    use crate::support::site::{Server, Site};

    let site = Site::migrated(Server::Postgres).without_sink();
    site.call("subscribe('mail')").unwrap();
    site.publish("user.registered");
    site.folder.ok(&["relay", "--once"]);
    assert_eq!(site.number("SELECT count(*) FROM postbox.queue"), 1);

    let commands = &crate::manual::guide::listings(postbox_testkit::page("docs/start/development.md"), "sh")[0];
    let emptied = site.folder.shell(&format!("set -e\n{commands}"));
    assert_eq!(emptied.code, Some(0), "{emptied:?}");

    for table in ["outbox", "queue", "inbox"] {
        assert_eq!(site.number(&format!("SELECT count(*) FROM postbox.{table}")), 0);
    }
}
