//! Tests the webhook sink's headers, endpoints, proxy and concurrency against local receivers.
//!
//! Here, a `Receiver` is an HTTP server that gives its scripted replies in order, and then repeats the last one. Its `count`
//! leaves out the requests that a test has popped. `signed_with` asserts that a request is signed with the given key.

use crate::webhook::{OK, Receiver, Reply, signed_with};
use crate::{message, within};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use postbox_engine::{SendError, SendErrorKind, Sink};
use postbox_sinks::BuildError;
use postbox_sinks::connector::Connector;
use postbox_sinks::webhook::{WebhookOptions, WebhookSink};

fn build(toml: &str) -> Result<WebhookSink, BuildError> {
    let options: WebhookOptions = toml::from_str(toml).unwrap();
    WebhookSink::with_options(&options)
}

fn secret(byte: u8) -> String {
    format!("whsec_{}", STANDARD.encode([byte; 24]))
}

fn origin(receiver: &Receiver) -> String {
    format!("http://127.0.0.1:{}", receiver.port)
}

/// A destination that is not a URL, such as `orders`, goes to the sink's `url`.
async fn send(sink: &WebhookSink, destination: &str) -> Result<(), SendError> {
    let mut message = message(destination, 1, "k", b"1");
    message.headers.push("x-tenant", b"event");
    within(sink.send(&[message])).await.remove(0)
}

#[tokio::test]
async fn configured_headers_reach_only_their_own_url() {
    let own = Receiver::start(&[OK]);
    let other = Receiver::start(&[OK]);
    let file = tempfile::NamedTempFile::new().unwrap();
    // The byte order mark and the line ending must not become part of the header.
    std::fs::write(&file, "\u{feff}Bearer hunter2\r\n").unwrap();

    let base = origin(&own);
    let path = file.path();
    let sink = build(&format!(
        "url = '{base}/hook'\nallow_private = true\nsign = false\n\
         headers = {{ X-Tenant = 'sink' }}\nheader_files = {{ Authorization = {path:?} }}"
    ))
    .unwrap();

    // `url` covers itself and the paths below it. There, the configured `X-Tenant` replaces the event's own.
    for (receiver, destination, is_covered) in [
        (&own, "orders".to_owned(), true),
        (&own, format!("{base}/hook/42?a=b"), true),
        (&own, format!("{base}/hooks"), false),
        (&own, format!("{base}/hook/../other"), false),
        (&other, format!("{}/hook", origin(&other)), false),
    ] {
        send(&sink, &destination).await.unwrap();

        let request = receiver.requests().pop().unwrap();
        let seen = [request.values("authorization"), request.values("x-tenant")].concat();
        assert_eq!(seen, if is_covered { vec!["Bearer hunter2", "sink"] } else { vec!["event"] }, "{destination}");
        assert_eq!((request.values("webhook-id").len(), request.values("webhook-signature").len()), (1, 0));
    }
}

/// The receiver refuses the first request, as it would after it has changed its secrets.
#[tokio::test]
async fn rotated_files_are_read_after_a_refusal() {
    let receiver = Receiver::start(&[Reply::Raw("HTTP/1.1 401 No\r\ncontent-length: 0\r\n\r\n"), OK]);
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    let token = folder.path().join("token");
    std::fs::write(&key, secret(1)).unwrap();
    std::fs::write(&token, "Bearer old").unwrap();

    let files = format!("secret_file = {key:?}\nheader_files = {{ Authorization = {token:?} }}");
    let sink = build(&format!("url = '{}'\nallow_private = true\n{files}", origin(&receiver))).unwrap();
    send(&sink, "orders").await.unwrap_err();

    // While the key file is not valid text, the sink sends nothing, instead of using the old key.
    std::fs::write(&key, b"\xff").unwrap();
    let error = send(&sink, "orders").await.unwrap_err();
    assert!(error.kind == SendErrorKind::Unavailable && error.message.contains("`secret_file`"), "{error:?}");
    assert_eq!(receiver.count(), 1);

    std::fs::write(&key, secret(2)).unwrap();
    std::fs::write(&token, "Bearer new").unwrap();
    send(&sink, "orders").await.unwrap();

    let request = receiver.requests().pop().unwrap();
    signed_with(&[2; 24], &request);
    assert_eq!(request.values("authorization"), ["Bearer new"]);
}

#[tokio::test]
async fn an_unreadable_file_holds_only_its_own_endpoint() {
    let receiver = Receiver::start(&[Reply::Raw("HTTP/1.1 400 No\r\ncontent-length: 0\r\n\r\n"), OK]);
    let base = origin(&receiver);
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, secret(1)).unwrap();

    let endpoint = format!("endpoints.a = {{ url = '{base}/a', secret_file = {:?} }}", key.path());
    let sink = build(&format!("allow_private = true\nsign = false\n{endpoint}")).unwrap();
    // The refusal makes the sink read the file again before the next request.
    send(&sink, &format!("{base}/a")).await.unwrap_err();

    std::fs::write(&key, b"\xff").unwrap(); // not text
    let error = send(&sink, &format!("{base}/a")).await.unwrap_err();
    // `PlaceUnavailable` delays only this destination's events, whereas `Unavailable` would pause the stream.
    assert!(error.kind == SendErrorKind::PlaceUnavailable && error.message.contains("`secret_file`"), "{error:?}");
    send(&sink, &format!("{base}/b")).await.unwrap();
}

#[tokio::test]
async fn a_token_that_the_receiver_quotes_is_not_stored() {
    let receiver = Receiver::start(&[Reply::Raw("HTTP/1.1 401 No\r\ncontent-length: 14\r\n\r\nbad key-123456")]);
    let options = "allow_private = true\nsign = false\nheaders = { Authorization = 'Bearer key-123456' }";
    let sink = build(&format!("url = '{}'\n{options}", origin(&receiver))).unwrap();

    let error = send(&sink, "orders").await.unwrap_err();
    assert!(error.message.ends_with("\nbad ***"), "{error}");
}

#[tokio::test]
async fn each_endpoint_has_its_own_secret() {
    let receiver = Receiver::start(&[OK]);
    let base = origin(&receiver);
    let [default, a, b] = [1, 2, 3].map(secret);
    let endpoints = format!(
        "allow_private = true\n[endpoints]\na = {{ url = '{base}/a', secret = '{a}' }}\n\
         b = {{ url = '{base}/a/b', secret = '{b}' }}\nc = {{ url = '{base}/a?tenant=c', secret = '{b}' }}\n"
    );

    let sink = build(&format!("secret = '{default}'\n{endpoints}d = {{ url = '{base}/d' }}")).unwrap();
    // The most specific endpoint applies. `ab` is not below `a`, and `d` has no secret, so both get the default.
    for (path, key) in [("a", 2), ("a/x", 2), ("a/b", 3), ("a?tenant=c", 3), ("a?tenant=x", 2), ("ab", 1), ("d", 1)] {
        send(&sink, &format!("{base}/{path}")).await.unwrap();
        signed_with(&[key; 24], &receiver.requests().pop().unwrap());
    }

    let without_default = build(&endpoints).unwrap();
    let error = send(&without_default, &format!("{base}/ab")).await.unwrap_err();
    assert!(error.message.contains("no signing key") && receiver.count() == 0, "{error}");
    assert!(without_default.unusable(&format!("{base}/ab")).is_some());
}

#[tokio::test]
async fn requests_go_through_the_proxy_and_private_receivers_stay_blocked() {
    let proxy = Receiver::start(&[OK]);
    let receiver = Receiver::start(&[OK]);
    let url = format!("http://localhost:{}/hook", receiver.port);
    let options = format!("sign = false\nproxy = 'http://user:p%40ss@localhost:{}'\n", proxy.port);

    let error = send(&build(&options).unwrap(), &url).await.unwrap_err();
    assert!(error.message.contains("private address") && proxy.count() == 0, "{error}");

    send(&build(&format!("{options}allow_private = true")).unwrap(), &url).await.unwrap();
    let request = proxy.requests().pop().unwrap();
    assert_eq!(request.line, format!("POST {url} HTTP/1.1"));
    assert_eq!(request.values("proxy-authorization"), [format!("Basic {}", STANDARD.encode("user:p@ss"))]);
    assert_eq!(receiver.count(), 0);
}

#[tokio::test]
async fn a_proxy_that_refuses_the_password_uses_no_attempt_and_fails_the_check() {
    let proxy = Receiver::start(&[Reply::Raw("HTTP/1.1 407 No\r\ncontent-length: 0\r\n\r\n")]);
    let receiver = Receiver::start(&[OK]);

    // Over HTTP, the 407 is the response to the event's request. Over HTTPS, it refuses the tunnel, so connecting fails.
    // Both kinds pause the stream, and neither uses an attempt.
    for (scheme, kind) in [("http", SendErrorKind::Doubtful), ("https", SendErrorKind::Unavailable)] {
        let sink = build(&format!(
            "url = '{scheme}://localhost:{}/'\nallow_private = true\nsign = false\nproxy = 'http://u:hunter2@127.0.0.1:{}'",
            receiver.port, proxy.port
        ))
        .unwrap();

        let error = send(&sink, "orders").await.unwrap_err();
        assert_eq!(error.kind, kind, "{error:?}");
        assert!(error.message.contains("`proxy`") && !error.message.contains("hunter2"), "{error:?}");
        assert!(within(sink.check()).await.is_err(), "{scheme}");
    }
}

#[test]
fn invalid_options_get_a_hint_and_quote_no_secret() {
    let url = "url = 'https://example.org/'\nsign = false\n";
    let key = secret(1);

    for (options, problem) in [
        ("sign = false\nheaders = { A = 'hunter2' }".to_owned(), "`url`, which is not set"),
        (format!("{url}headers = {{ Host = 'hunter2' }}"), "reserved"),
        (format!("{url}headers = {{ Event-Id = 'hunter2' }}"), "reserved"),
        (format!("{url}headers = {{ 'Authorization: hunter2' = 'x' }}"), "invalid name"),
        (format!("{url}headers = {{ A = \"hunter2\\nb\" }}"), "invalid HTTP value"),
        (format!("{url}headers = {{ A = 'hunter2', a = 'hunter2' }}"), "set twice"),
        (format!("{url}header_files = {{ A = 'no-such-file' }}"), "no-such-file"),
        (format!("{url}secret = '{key}'"), "`sign` is false"),
        (format!("{url}proxy = 'user:hunter2@proxy:3128'"), "`proxy`"),
        (format!("{url}proxy = 'socks5://user:hunter2@proxy'"), "`proxy`"),
        (
            format!("{url}endpoints.a = {{ url = 'https://example.org/a', secret = 'hunter2' }}"),
            "endpoints.a: `secret`",
        ),
        (format!("{url}endpoints.a = {{ url = 'https://example.org/a', sign = true }}"), "endpoints.a: neither"),
        (
            format!("{url}endpoints.a.url = 'https://example.org/a'\nendpoints.b.url = 'https://example.org/a/'"),
            "already",
        ),
        (
            format!(
                "url = 'https://example.org/'\nendpoints.a = {{ url = 'https://example.org/a', secret = '{key}' }}"
            ),
            "no signing key",
        ),
    ] {
        let error = build(&options).err().unwrap_or_else(|| panic!("{options}")).to_string();
        assert!(error.contains(problem) && error.contains("hint: ") && !error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn concurrency_raises_the_number_of_requests() {
    let receiver = Receiver::start(&[Reply::Silence]);
    let mut sink =
        build(&format!("url = '{}'\nallow_private = true\nsign = false\ntimeout = '1h'", origin(&receiver))).unwrap();

    sink.set_concurrency(50);
    assert_eq!(sink.limits().in_flight_max, 50);

    let sends = futures_util::future::join_all((0..50).map(|_| send(&sink, "orders")));
    let all_arrive = async {
        while receiver.count() < 50 {
            postbox_testkit::poll_pause().await;
        }
    };
    tokio::select! {
        biased; // a finished send is a failure
        outcomes = sends => panic!("{outcomes:?}"),
        () = all_arrive => {}
    }
}
