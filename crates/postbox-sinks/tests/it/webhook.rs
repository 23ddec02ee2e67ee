//! Tests the webhook sink's requests and response handling against a scripted HTTP server.
//!
//! The kind of an error tells the relay what to do. `Rejected` makes the event dead, and `Failed` uses one of its attempts.
//! The others use none: `PlaceUnavailable` delays the event, `Unavailable` pauses the stream, and `Doubtful` does both.
//!
//! `message(destination, number, key, payload)` builds an event whose id ends with the number. A destination that is not a
//! URL, such as `orders`, stands for the sink's own `url`.

use crate::{DEADLINE, kinds, message, parts, routed, within};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use postbox_engine::{Envelope, EventParts, SendError, SendErrorKind, Sink};
use postbox_sinks::webhook::{WebhookConfig, WebhookSink};
use postbox_testkit::services::free_port;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const KEY: [u8; 24] = *b"twenty-four bytes of key";

/// What the receiver does with a request once it has read it.
#[derive(Clone, Copy)]
pub(crate) enum Reply {
    /// Sends this raw response.
    Raw(&'static str),
    /// Sends nothing until the client disconnects.
    Silence,
    /// Closes the connection without a response.
    Hangup,
    /// Sends an endless response body.
    Flood,
}

pub(crate) const OK: Reply = Reply::Raw("HTTP/1.1 204 No Content\r\n\r\n");

/// Header names, in lower case, and their values.
type HeaderPairs = Vec<(String, Vec<u8>)>;

pub(crate) struct Request {
    pub(crate) line: String,
    headers: HeaderPairs,
    body: Vec<u8>,
}

impl Request {
    pub(crate) fn values(&self, name: &str) -> Vec<&str> {
        let named = self.headers.iter().filter(|(n, _)| n == name);
        named.map(|(_, value)| std::str::from_utf8(value).unwrap()).collect()
    }

    fn header(&self, name: &str) -> &str {
        self.values(name).first().unwrap_or_else(|| panic!("no header {name}"))
    }
}

/// An HTTP server on a free port, with one thread per connection. It gives the scripted replies in order, and then
/// repeats the last one. A POST to `/silent` never gets a reply.
pub(crate) struct Receiver {
    pub(crate) port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    requests: Mutex<Vec<Request>>,
    replies: Vec<Reply>,
    wrap: Box<Wrap>,
    down: AtomicBool,
    open: Mutex<Vec<TcpStream>>,
}

/// Adds TLS to an accepted connection, or passes it through.
type Wrap = dyn Fn(TcpStream) -> Option<Box<dyn Stream>> + Send + Sync;

impl Receiver {
    pub(crate) fn start(replies: &[Reply]) -> Receiver {
        Receiver::start_with(replies, |stream| Some(Box::new(stream)))
    }

    fn start_with(
        replies: &[Reply],
        wrap: impl Fn(TcpStream) -> Option<Box<dyn Stream>> + Send + Sync + 'static,
    ) -> Receiver {
        let shared = Arc::new(Shared {
            requests: Mutex::default(),
            replies: replies.to_vec(),
            wrap: Box::new(wrap),
            down: AtomicBool::new(false),
            open: Mutex::default(),
        });

        let receiver = Receiver { port: free_port().unwrap(), shared };
        receiver.listen();
        receiver
    }

    fn listen(&self) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).unwrap();
        let shared = self.shared.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.down.load(SeqCst) {
                    return;
                }

                let stream = stream.unwrap();
                let shared = shared.clone();
                let end = stream.try_clone().unwrap();
                shared.open.lock().unwrap().push(stream.try_clone().unwrap());

                std::thread::spawn(move || {
                    if let Some(mut stream) = (shared.wrap)(stream) {
                        // The client may disconnect at any moment.
                        let _ = serve(&mut *stream, &shared.requests, &shared.replies);
                    }
                    let _ = end.shutdown(std::net::Shutdown::Both);
                });
            }
        });
    }

    /// Refuses connections and cuts those that are open.
    pub(crate) fn down(&self) {
        self.shared.down.store(true, SeqCst);

        // A connection wakes the listener, which then ends.
        let deadline = std::time::Instant::now() + DEADLINE;
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok() {
            assert!(std::time::Instant::now() < deadline, "the listener does not end");
            postbox_testkit::blocking_poll_pause();
        }

        for stream in self.shared.open.lock().unwrap().drain(..) {
            let _ = stream.shutdown(std::net::Shutdown::Both); // it may be gone already
        }
    }

    pub(crate) fn up(&self) {
        self.shared.down.store(false, SeqCst);
        self.listen();
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/hook?token=hunter2", self.port)
    }

    pub(crate) fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.shared.requests.lock().unwrap()
    }

    pub(crate) fn count(&self) -> usize {
        self.requests().len()
    }

    /// Headers and body of each event.
    pub(crate) fn received(&self) -> Vec<(HeaderPairs, Vec<u8>)> {
        let requests = self.requests();
        let posts = requests.iter().filter(|request| request.line.starts_with("POST "));
        posts.map(|request| (request.headers.clone(), request.body.clone())).collect()
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

fn read_request(stream: &mut dyn Stream) -> std::io::Result<Request> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.push(byte[0]);
    }

    let mut lines = head.split(|b| *b == b'\n').map(|line| line.trim_ascii_end());
    let line = String::from_utf8(lines.next().unwrap().to_vec()).unwrap();
    let mut headers = Vec::new();
    for pair in lines.filter(|line| !line.is_empty()) {
        let colon = pair.iter().position(|b| *b == b':').unwrap();
        let name = std::str::from_utf8(&pair[..colon]).unwrap().to_lowercase();
        headers.push((name, pair[colon + 1..].trim_ascii_start().to_vec()));
    }

    let length = headers.iter().find(|(name, _)| name == "content-length");
    let length: usize = length.map_or(0, |(_, n)| std::str::from_utf8(n).unwrap().parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    Ok(Request { line, headers, body })
}

fn serve(stream: &mut dyn Stream, requests: &Mutex<Vec<Request>>, replies: &[Reply]) -> std::io::Result<()> {
    loop {
        let request = read_request(stream)?;
        let silent = request.line.starts_with("POST /silent");
        let served = {
            let mut requests = requests.lock().unwrap();
            requests.push(request);
            requests.len()
        };

        match replies[(served - 1).min(replies.len() - 1)] {
            _ if silent => return stream.read_exact(&mut [0]),
            Reply::Raw(text) => stream.write_all(text.as_bytes())?,
            Reply::Hangup => return Ok(()),
            Reply::Silence => return stream.read_exact(&mut [0]),
            Reply::Flood => {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000000\r\n\r\n")?;
                loop {
                    stream.write_all(&[b'x'; 65_536])?;
                }
            }
        }
    }
}

fn sink_with(url: &str, more: &str) -> WebhookSink {
    let secret = STANDARD.encode(KEY);
    let json = format!(r#"{{"url": "{url}", "secret": "whsec_{secret}"{more}}}"#);
    WebhookSink::new(&serde_json::from_str::<WebhookConfig>(&json).unwrap()).unwrap()
}

pub(crate) fn sink(url: &str) -> WebhookSink {
    sink_with(url, r#", "allow_private": true"#)
}

async fn post(sink: &WebhookSink) -> Result<(), SendError> {
    within(sink.send(&[message("orders", 7, "42", br#"{"total": 10}"#)])).await.remove(0)
}

async fn post_error(sink: &WebhookSink) -> SendError {
    let error = post(sink).await.unwrap_err();
    assert!(!error.message.contains("hunter2"), "the URL's query is secret: {error}");
    error
}

/// Verifies the signature as a receiver would, over the exact bytes of the body.
fn assert_signed(request: &Request) {
    signed_with(&KEY, request);
}

pub(crate) fn signed_with(key: &[u8], request: &Request) {
    let timestamp = request.header("webhook-timestamp");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    assert!(now - timestamp.parse::<u64>().unwrap() <= DEADLINE.as_secs());

    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(key).unwrap();
    mac.update(format!("{}.{timestamp}.", request.header("webhook-id")).as_bytes());
    mac.update(&request.body);
    assert_eq!(request.header("webhook-signature"), format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes())));
}

#[tokio::test]
async fn a_retry_has_the_same_id_and_a_valid_signature() {
    let receiver = Receiver::start(&[Reply::Raw("HTTP/1.1 500 Oops\r\ncontent-length: 4\r\n\r\nOops"), OK]);
    let sink = sink(&receiver.url());

    let error = post_error(&sink).await;
    assert_eq!(error.kind, SendErrorKind::Doubtful);
    assert_eq!(error.message, format!("http://127.0.0.1:{} answered 500 Internal Server Error\nOops", receiver.port));

    post(&sink).await.unwrap();

    let requests = receiver.requests();
    assert_eq!(requests.len(), 2);
    for request in &*requests {
        assert_eq!(request.line, "POST /hook?token=hunter2 HTTP/1.1");
        assert_eq!(request.body, br#"{"total": 10}"#);
        assert_eq!(request.header("webhook-id"), "00000000-0000-0000-0000-000000000007");
        assert_eq!(request.header("content-type"), "application/json");
        assert_eq!(request.header("event-type"), "order.placed");
        assert_eq!(request.header("aggregate-id"), "42");
        assert_signed(request);
    }
}

#[tokio::test]
async fn cloudevents_over_http_in_both_modes() {
    let receiver = Receiver::start(&[OK]);
    let sink = sink(&receiver.url());
    let parts = parts(7, "4\"2", Some(br#"{"total": 10}"#));

    for envelope in [Envelope::CloudEventsBinary, Envelope::CloudEventsStructured] {
        assert_eq!(kinds(&within(sink.send(&[routed("orders", envelope, &parts)])).await), [None]);
    }

    let requests = receiver.requests();
    let [binary, structured] = &**requests else { panic!("{} requests", requests.len()) };
    assert_signed(binary);
    assert_eq!(binary.body, br#"{"total": 10}"#);
    for (name, value) in [
        ("content-type", "application/json"),
        ("ce-specversion", "1.0"),
        ("ce-id", "00000000-0000-0000-0000-000000000007"),
        ("ce-type", "order.placed"),
        ("ce-subject", "4%222"), // the HTTP binding percent-encodes quotes
    ] {
        assert_eq!(binary.header(name), value);
    }

    assert_signed(structured);
    assert_eq!(structured.header("content-type"), "application/cloudevents+json");
    assert!(structured.headers.iter().all(|(name, _)| !name.starts_with("ce-")));

    let document: serde_json::Value = serde_json::from_slice(&structured.body).unwrap();
    let field = |name: &str| document[name].as_str().unwrap().to_owned();
    let fields = ["specversion", "id", "type", "subject"].map(field);
    assert_eq!(fields, ["1.0", "00000000-0000-0000-0000-000000000007", "order.placed", "4\"2"]);
    assert_eq!(document["data"]["total"], 10);
}

#[tokio::test]
async fn each_status_has_its_error_kind() {
    use SendErrorKind::{Doubtful, PlaceUnavailable, Rejected, Unavailable};

    // Each sink is new and has had no success, so most failures look like an outage. 400 and 422 suggest an invalid event,
    // and delay only that event, by the shortest backoff of one second.
    for (answer, kind, retry_after, expected_text) in [
        ("429 Too Many Requests\r\nretry-after: 7", Unavailable, Some(7), "429"),
        ("503 Service Unavailable\r\nretry-after: 7", Unavailable, Some(7), "503"),
        ("503 Service Unavailable", Unavailable, None, "503"),
        ("500 Oops", Doubtful, None, "500"),
        ("502 Bad Gateway", Doubtful, None, "502"),
        ("400 Bad Request", PlaceUnavailable, Some(1), "400"),
        ("401 Unauthorized", Doubtful, None, "check the receiver's secret"),
        ("404 Not Found", Doubtful, None, "404"),
        ("413 Too Large", Rejected, None, "the body has 13 bytes; hint: raise the receiver's limit"),
        ("422 Unprocessable", PlaceUnavailable, Some(1), "422"),
    ] {
        let text: &'static str = format!("HTTP/1.1 {answer}\r\ncontent-length: 0\r\n\r\n").leak();
        let receiver = Receiver::start(&[Reply::Raw(text)]);

        let error = post_error(&sink(&receiver.url())).await;
        assert_eq!((error.kind, error.retry_after), (kind, retry_after.map(Duration::from_secs)), "{answer}");
        assert!(error.message.contains(expected_text), "{error}");
    }

    let receiver = Receiver::start(&[Reply::Raw("not HTTP at all\r\n\r\n")]);
    assert_eq!(post_error(&sink(&receiver.url())).await.kind, Doubtful);
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let target = Receiver::start(&[OK]);
    let text: &'static str =
        format!("HTTP/1.1 307 Over There\r\nlocation: {}\r\ncontent-length: 0\r\n\r\n", target.url()).leak();
    let redirecting = Receiver::start(&[Reply::Raw(text)]);

    let error = post_error(&sink(&redirecting.url())).await;

    assert_eq!(error.kind, SendErrorKind::Doubtful);
    assert!(error.message.contains("redirects are not followed"), "{error}");
    assert_eq!(target.count(), 0);
}

/// Sends event `n` to `url`, and returns the kind of its error.
async fn kind_of(sink: &WebhookSink, url: &str, n: u32) -> Option<SendErrorKind> {
    kinds(&within(sink.send(&[message(url, n, "k", b"1")])).await)[0]
}

#[tokio::test]
async fn a_failure_uses_an_attempt_only_if_it_repeats_while_other_events_succeed() {
    use SendErrorKind::{Failed, PlaceUnavailable};
    let status = |status| Reply::Raw(format!("HTTP/1.1 {status} No\r\ncontent-length: 0\r\n\r\n").leak());

    // A 503 or a hangup may come from overload, which hits valid events too, so the sink tolerates ten of them.
    for (reply, free_failures) in
        [(status(500), 1), (status(403), 1), (status(422), 1), (status(503), 10), (Reply::Hangup, 10)]
    {
        let receiver = Receiver::start(&[[OK, reply].repeat(free_failures + 1), vec![reply]].concat());
        let sink = sink(&receiver.url());

        for expected in [vec![PlaceUnavailable; free_failures], vec![Failed]].concat() {
            assert_eq!(kind_of(&sink, "orders", 1).await, None);
            assert_eq!(kind_of(&sink, "orders", 2).await, Some(expected));
        }
        assert_eq!(kind_of(&sink, "orders", 2).await, Some(PlaceUnavailable), "nothing was accepted since");
    }
}

#[tokio::test]
async fn a_silent_receiver_pauses_the_stream() {
    let receiver = Receiver::start(&[Reply::Silence]);
    let error = post_error(&sink_with(&receiver.url(), r#", "allow_private": true, "timeout": "300ms""#)).await;
    assert!(error.kind == SendErrorKind::Doubtful && error.message.contains("did not answer in time"), "{error:?}");
}

#[tokio::test]
async fn a_gone_endpoint_is_suspended_and_other_endpoints_continue() {
    const GONE: Reply = Reply::Raw("HTTP/1.1 410 Gone\r\nretry-after: 3600\r\ncontent-length: 2\r\n\r\nno");
    // `hook` is the sink's own URL. Even that one must not pause the stream, because it may stay gone for good.
    for (gone, other) in [("hook", "other"), ("other", "hook")] {
        let receiver = Receiver::start(&[GONE, OK]);
        let sink = sink(&receiver.url());
        let url = |path| receiver.url().replace("hook", path);

        for n in 0..5 {
            let error = within(sink.send(&[message(&url(gone), n, "k", b"1")])).await.remove(0).unwrap_err();
            assert!(error.kind == SendErrorKind::PlaceUnavailable && error.message.contains("410 Gone"), "{error:?}");
            assert_eq!(error.message.ends_with("\nno"), n == 0, "the body belongs to one event");
        }
        assert_eq!(receiver.count(), 1);

        assert_eq!(kind_of(&sink, &url(other), 9).await, None);
    }
}

#[tokio::test]
async fn the_start_of_the_response_body_follows_the_first_line_of_the_error() {
    let body = format!("{{\"error\":\n\"unknown currency\"}}{}", "é".repeat(5_000));
    let response = format!("HTTP/1.1 422 No\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let receiver = Receiver::start(&[Reply::Raw(response.leak())]);

    let error = post_error(&sink(&receiver.url())).await;

    let [first, excerpt] = error.message.lines().collect::<Vec<_>>()[..] else { panic!("{error}") };
    assert!(first.ends_with("422 Unprocessable Entity"), "{first}");
    // The sink quotes at most 500 characters, so that the error fits into a dead letter's header.
    assert!(excerpt.starts_with(r#"{"error": "unknown currency"}é"#) && excerpt.chars().count() == 500, "{excerpt}");
}

#[tokio::test]
async fn an_empty_body_has_a_content_length() {
    let receiver = Receiver::start(&[OK]);
    let sink = sink(&receiver.url());

    for payload in [None, Some(&b""[..])] {
        within(sink.send(&[routed("t", Envelope::Plain, &parts(1, "k", payload))])).await.remove(0).unwrap();
        assert_eq!(receiver.requests().last().unwrap().values("content-length"), ["0"]);
    }
}

/// Otherwise the silent URL's events would each occupy a request slot until the timeout.
#[tokio::test]
async fn a_silent_url_is_suspended_while_other_urls_of_its_receiver_work() {
    let receiver = Receiver::start(&[OK]);
    let sink = sink_with(&receiver.url(), r#", "allow_private": true, "timeout": "200ms""#);
    let silent = receiver.url().replace("hook", "silent");
    let named = |n| routed("t", Envelope::Plain, &EventParts { destination: Some(&silent), ..parts(n, "k", None) });

    for n in 0..60 {
        post(&sink).await.unwrap();
        within(sink.send(&[named(n)])).await.remove(0).unwrap_err();
    }

    let sent = receiver.requests().iter().filter(|request| request.line.contains("/silent")).count();
    // A URL is suspended once 16 different events have failed in a row. It then gets one probe after each backoff.
    assert!((16..=20).contains(&sent), "{sent} of 60 were sent");
    assert_eq!(receiver.count() - sent, 60);
}

/// The receiver is not the sink's `url`, and the same event times out each time.
#[tokio::test]
async fn repeated_timeouts_delay_no_other_url_of_the_receiver() {
    let own = Receiver::start(&[OK]);
    let receiver = Receiver::start(&[OK]);
    let sink = sink_with(&own.url(), r#", "allow_private": true, "timeout": "200ms""#);
    let named =
        |n, url: &str| routed("t", Envelope::Plain, &EventParts { destination: Some(url), ..parts(n, "k", None) });
    let healthy = receiver.url();
    let silent = receiver.url().replace("hook", "silent");
    let send = async |n, url: &str| within(sink.send(&[named(n, url)])).await.remove(0).err().map(|error| error.kind);

    for n in 1..=3 {
        assert_eq!(send(10 + n, &healthy).await, None);
        assert_eq!(send(9, &silent).await, Some(SendErrorKind::PlaceUnavailable));
    }
    assert_eq!(send(8, &healthy).await, None);
}

#[tokio::test]
async fn an_endless_response_body_is_cut_off() {
    let receiver = Receiver::start(&[Reply::Flood]);
    post(&sink_with(&receiver.url(), r#", "allow_private": true, "timeout": "1h""#)).await.unwrap();
}

#[tokio::test]
async fn an_unreachable_receiver_costs_no_attempt() {
    let gone = format!("http://127.0.0.1:{}/", free_port().unwrap());
    let sink = sink(&gone);

    let error = post_error(&sink).await;
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.message.contains("cannot be reached: Connection refused"), "{error}");
    assert_eq!(within(sink.check()).await.unwrap_err().kind, SendErrorKind::Unavailable);

    let error = post_error(&super::webhook::sink("http://no-such-host.invalid/")).await;
    assert_eq!(error.kind, SendErrorKind::Unavailable);
}

/// The events that name the unreachable receiver wait without using an attempt.
#[tokio::test]
async fn an_outage_of_another_receiver_holds_only_its_events() {
    let own = Receiver::start(&[OK]);
    let port = free_port().unwrap();
    let sink = sink(&own.url());
    let named = |n| {
        let url = format!("http://127.0.0.1:{port}/{n}");
        routed("t", Envelope::Plain, &EventParts { destination: Some(&url), ..parts(n, "k", None) })
    };

    for n in 0..3 {
        let error = within(sink.send(&[named(n)])).await.remove(0).unwrap_err();
        assert_eq!(error.kind, SendErrorKind::PlaceUnavailable, "{error}");
        assert!(error.retry_after.is_some() && error.message.contains("Connection refused"), "{error:?}");
    }

    post(&sink).await.unwrap();
    assert_eq!(own.count(), 1);
}

#[tokio::test]
async fn private_addresses_are_refused_unless_allowed() {
    let receiver = Receiver::start(&[OK]);
    let named = format!("http://localhost:{}/", receiver.port);
    let sink = sink_with("https://example.org/", "");
    let own = |url: &str| routed("t", Envelope::Plain, &EventParts { destination: Some(url), ..parts(1, "k", None) });

    // The event's URL has an IP address, a host name or an IPv4-mapped address.
    for url in [&receiver.url(), &named, &format!("http://[::ffff:127.0.0.1]:{}/", receiver.port)] {
        let outcomes = within(sink.send(&[own(url)])).await;
        // The kind allows retries, because a change of configuration can permit the address.
        assert_eq!(kinds(&outcomes), [Some(SendErrorKind::Failed)]);
        let text = outcomes[0].clone().unwrap_err().message;
        assert!(text.contains("allow_private = true"), "{text}");
    }
    assert_eq!(receiver.count(), 0);

    assert!(within(sink_with(&named, "").check()).await.unwrap_err().message.contains("allow_private = true"));
    assert!(sink.unusable(&receiver.url()).is_some());
    assert!(sink.unusable("orders").is_none() && sink.unusable("https://example.org/x").is_none());

    let allowed = sink_with("https://example.org/", r#", "allow_private": true"#);
    assert_eq!(kinds(&within(allowed.send(&[own(&named)])).await), [None]);
    assert_eq!(receiver.count(), 1);
}

#[tokio::test]
async fn a_cancelled_request_is_not_sent_again() {
    let receiver = Receiver::start(&[Reply::Silence, OK]);
    let sink = sink(&receiver.url());
    let batch = [message("orders", 1, "k", b"1")];

    let mut send = Box::pin(sink.send(&batch));
    within(async {
        while receiver.count() == 0 {
            assert!(futures_util::poll!(&mut send).is_pending());
            postbox_testkit::poll_pause().await;
        }
    })
    .await;
    drop(send);

    post(&sink).await.unwrap();

    let ids: Vec<_> = receiver.requests().iter().map(|r| r.header("webhook-id").to_owned()).collect();
    assert_eq!(ids, ["00000000-0000-0000-0000-000000000001", "00000000-0000-0000-0000-000000000007"]);
}

/// Issues a certificate for `name` from the folder's CA, which the first call creates. Negative `days` make it expired.
fn certificate(folder: &Path, name: &str, days: i32) -> Arc<rustls::ServerConfig> {
    let script = format!(
        "set -e; cd {folder}
         [ -f ca.pem ] || openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=test-ca -keyout ca.key -out ca.pem
         openssl req -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr
         printf 'subjectAltName=DNS:{name}\\nbasicConstraints=CA:FALSE\\n' > san
         openssl x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days {days} -extfile san -out {name}.pem",
        folder = folder.display()
    );
    let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let chain =
        CertificateDer::pem_file_iter(folder.join(format!("{name}.pem"))).unwrap().collect::<Result<_, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_file(folder.join(format!("{name}.key"))).unwrap();

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).unwrap())
}

fn tls_receiver(config: Arc<rustls::ServerConfig>) -> Receiver {
    Receiver::start_with(&[OK], move |tcp| {
        let connection = rustls::ServerConnection::new(config.clone()).ok()?;
        Some(Box::new(rustls::StreamOwned::new(connection, tcp)) as Box<dyn Stream>)
    })
}

#[cfg(feature = "server-tests")]
#[tokio::test]
async fn certificates_are_verified() {
    let ours = tempfile::tempdir().unwrap();
    let theirs = tempfile::tempdir().unwrap();
    let sink = |receiver: &Receiver| {
        let more = format!(r#", "allow_private": true, "ca_file": "{}/ca.pem""#, ours.path().display());
        sink_with(&format!("https://localhost:{}/", receiver.port), &more)
    };

    let good = tls_receiver(certificate(ours.path(), "localhost", 10));
    within(sink(&good).check()).await.unwrap();
    let other = format!("https://localhost:{}/other", good.port);
    assert!(within(sink(&good).check_urls(&[&other, "orders"])).await.is_empty());
    post(&sink(&good)).await.unwrap();

    let lines: Vec<String> = good.requests().iter().map(|request| request.line.clone()).collect();
    assert_eq!(lines, ["OPTIONS / HTTP/1.1", "OPTIONS /other HTTP/1.1", "POST / HTTP/1.1"]);

    for (receiver, expected_text) in [
        (tls_receiver(certificate(ours.path(), "elsewhere", 10)), "not valid for name"),
        // Both CAs have the same name, so the client finds an issuer, but its key does not match.
        (tls_receiver(certificate(theirs.path(), "localhost", 10)), "invalid peer certificate: BadSignature"),
        (tls_receiver(certificate(ours.path(), "localhost", -1)), "invalid peer certificate: Expired"),
    ] {
        let sink = sink(&receiver);
        let url = format!("https://localhost:{}/other", receiver.port);

        let problems = within(sink.check_urls(&[&url, "orders"])).await;
        assert!(problems.len() == 1 && problems[0].contains(expected_text), "{problems:?}");

        for error in [post_error(&sink).await, within(sink.check()).await.unwrap_err()] {
            assert_eq!((error.kind, receiver.count()), (SendErrorKind::Unavailable, 0), "{error}");
            assert!(error.message.contains(expected_text), "{error}");
        }
    }
}

#[tokio::test]
async fn client_errors_cost_attempts_only_while_other_events_are_accepted() {
    // `own` says whether the receiver is the sink's `url`. There, 401 and 404 would pause the stream instead. The 40
    // refusals are well above the 16 that indicate an outage with other errors.
    for (status, own) in
        [("400 Bad", true), ("422 Bad", true), ("400 Bad", false), ("401 No", false), ("404 No", false)]
    {
        let refuse = Reply::Raw(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").leak());
        let receiver = Receiver::start(&[&[refuse; 40][..], &[OK, refuse]].concat());
        let other = Receiver::start(&[OK]);
        let sink = sink(&if own { receiver.url() } else { other.url() });
        let send = async |n| kinds(&within(sink.send(&[message(&receiver.url(), n, "k", b"1")])).await)[0];

        for n in 0..40 {
            assert_eq!(send(n).await, Some(SendErrorKind::PlaceUnavailable), "{status}");
        }

        assert_eq!(send(40).await, None, "a valid event does not wait behind invalid ones");
        assert_eq!(send(0).await, Some(SendErrorKind::Failed), "{status}");
        assert_eq!(send(0).await, Some(SendErrorKind::PlaceUnavailable), "nothing was accepted since");
    }
}

#[tokio::test]
async fn urls_and_dead_letters_never_fall_back_to_the_live_receiver() {
    let live = Receiver::start(&[OK]);
    let other = Receiver::start(&[OK]);
    let sink = sink(&live.url());

    for (scheme, delivered) in [("HTTP", true), (" http", true), ("htp", false)] {
        let event = message(&other.url().replacen("http", scheme, 1), 1, "k", b"1");
        assert_eq!(within(sink.send(&[event])).await[0].is_ok(), delivered, "{scheme}");
    }

    // Both topics lead to the sink's `url`, whose receiver would mistake the dead letter for the event.
    for topic in ["orders.dead", &live.url()] {
        let mut letter = message(topic, 1, "k", b"1");
        letter.event = letter.event.letter();
        assert!(within(sink.send(&[letter])).await[0].is_err(), "{topic}");
    }

    assert_eq!((live.count(), other.count()), (0, 2));
}
