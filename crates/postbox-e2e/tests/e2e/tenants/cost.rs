//! Counts the logins and transactions of one turn, which is the time in which a tenant's streams run. A proxy between the
//! relay and PostgreSQL does the counting.

use super::{Layout, Platform, delivered};
use crate::support::harness::until;
use postbox_testkit::services::{PgVersion, Postgres};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Probes, which check an idle tenant for events, and the expiry timer connect whether or not there is an event.
const PERIODIC: [&str; 2] = ["postbox probe", "postbox admin"];

/// The limit for one turn. It leaves room for the additional polls that a slow machine makes.
const TRANSACTIONS_MAX: usize = 95;

#[derive(Debug, Default)]
struct Cost {
    /// The application name of each connection.
    logins: Vec<String>,
    transactions: usize,
}

/// Starts a proxy for the test's server, and returns its port.
fn start_proxy(cost: Arc<Mutex<Cost>>) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let postgres = Postgres::shared(PgVersion::installed());

    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let mut server = TcpStream::connect((postgres.host(), postgres.port())).unwrap();
            client.set_nodelay(true).unwrap();
            server.set_nodelay(true).unwrap();

            let from_server = server.try_clone().unwrap();
            let to_client = client.try_clone().unwrap();
            let cost = cost.clone();
            std::thread::spawn(move || count_replies(from_server, to_client, &cost));
            std::thread::spawn(move || {
                drop(io::copy(&mut client, &mut server));
                server.shutdown(Shutdown::Both)
            });
        }
    });
    port
}

/// Forwards the server's messages until the connection closes.
fn count_replies(mut server: TcpStream, mut client: TcpStream, cost: &Mutex<Cost>) -> io::Result<()> {
    const PARAMETER_STATUS: u8 = b'S';
    const CLOSE_COMPLETE: u8 = b'3';
    const READY_FOR_QUERY: u8 = b'Z';

    let mut is_counted = false;
    let mut previous_tag = 0;
    loop {
        let mut header = [0; 5];
        server.read_exact(&mut header)?;
        let [tag, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - length.len()];
        server.read_exact(&mut body)?;

        // The server reports `application_name` at each login.
        if tag == PARAMETER_STATUS
            && let Some(name) = String::from_utf8_lossy(&body).trim_end_matches('\0').strip_prefix("application_name\0")
            && !PERIODIC.contains(&name)
        {
            is_counted = true;
            cost.lock().unwrap().logins.push(name.into());
        }
        // Closing a statement takes no transaction.
        if is_counted && tag == READY_FOR_QUERY && previous_tag != CLOSE_COMPLETE {
            cost.lock().unwrap().transactions += 1;
        }

        previous_tag = tag;
        client.write_all(&[&header[..], &body[..]].concat())?;
    }
}

#[test]
fn a_lone_event_takes_three_logins() {
    let platform = Platform::new(Layout::Databases);
    platform.add(&["a"]);
    let wait_until_idle = || {
        // A lease that was never acquired has no owner either, but its epoch is 0.
        let is_released = "SELECT epoch > 0 AND owner IS NULL FROM SCHEMA.lease";
        until("the turn has ended", || platform.sql_of("a", is_released) == "t" && platform.connections() == 0);
    };

    let cost = Arc::new(Mutex::new(Cost::default()));
    let port = start_proxy(cost.clone());
    let url = format!("postgres://postgres@127.0.0.1:{port}/{}?sslmode=disable", platform.database("{tenant}"));
    let relay = platform.folder.spawn(platform.folder.command(&["relay"]).env("POSTBOX__TENANTS__URL", url));

    // Retention gets a turn at startup even without an event, and that turn must not be counted.
    wait_until_idle();
    *cost.lock().unwrap() = Cost::default();

    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");
    wait_until_idle();
    relay.stop();

    let cost = cost.lock().unwrap();
    // One connection keeps the lease, one records outcomes, and one reads events.
    assert_eq!(cost.logins, ["postbox keeper", "postbox settler", "postbox reader"]);
    // Each login ends with a `ReadyForQuery`, so a lower count would mean that the proxy does not count properly.
    assert!((cost.logins.len()..=TRANSACTIONS_MAX).contains(&cost.transactions), "{cost:?}");
}
