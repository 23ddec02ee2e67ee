//! Tests RDS tokens with dummy credentials. The SDK's default chain never runs.

use super::*;
use secrecy::ExposeSecret;
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

const HOST: &str = "shop.abc123.eu-west-1.rds.amazonaws.com";

fn signer(session_token: Option<&str>, expiry: Option<SystemTime>) -> Signer {
    let session_token = session_token.map(Into::into);
    let credentials = Credentials::new("AKIDEXAMPLE", "dummy-secret-key", session_token, expiry, "test");
    Signer { region: "eu-west-1".into(), credentials }
}

/// The expected tokens come from `generate_db_auth_token` of botocore 1.45.10, run offline with these credentials and
/// its clock fixed at 2026-01-02 03:04:05 UTC. The order of the parameters does not matter.
#[test]
fn the_token_matches_botocore() {
    const COMMON: &str = "Action=connect&X-Amz-Algorithm=AWS4-HMAC-SHA256\
        &X-Amz-Credential=AKIDEXAMPLE%2F20260102%2Feu-west-1%2Frds-db%2Faws4_request\
        &X-Amz-Date=20260102T030405Z&X-Amz-Expires=900&X-Amz-SignedHeaders=host";
    let now = UNIX_EPOCH + Duration::from_secs(1_767_323_045);

    for (port, user, session_token, rest) in [
        (
            5432,
            "relay",
            None,
            "DBUser=relay&X-Amz-Signature=fa2d394b3c93b441e4e63a76376b18644f5120317b6492a627d6723f6609ef43",
        ),
        (
            3306,
            "ann lee+ö@example.com",
            Some("dummy/session+token=="),
            "DBUser=ann%20lee%2B%C3%B6%40example.com&X-Amz-Security-Token=dummy%2Fsession%2Btoken%3D%3D\
             &X-Amz-Signature=a183543626d896d24038b8f6408ba38cfa8e09a7c102708010e3ef6d3b121787",
        ),
    ] {
        let endpoint = Endpoint { host: HOST.into(), port, user: user.into() };
        let token = signer(session_token, None).token(&endpoint, now).unwrap().value;

        let query = token.expose_secret().strip_prefix(&format!("{HOST}:{port}/?")).unwrap();
        let expected = format!("{COMMON}&{rest}");
        assert_eq!(BTreeSet::from_iter(query.split('&')), BTreeSet::from_iter(expected.split('&')));
    }
}

#[test]
fn a_token_is_replaced_before_it_or_its_credentials_expire() {
    let now = SystemTime::now();
    let endpoint = Endpoint { host: HOST.into(), port: 5432, user: "relay".into() };

    // Lifetimes in seconds. A token is valid for 900 at most, and is replaced 300 early.
    for (credentials, token) in [(None, 600), (Some(3_600), 600), (Some(400), 100), (Some(60), 0)] {
        let expiry = credentials.map(|seconds| now + Duration::from_secs(seconds));
        assert_eq!(signer(None, expiry).token(&endpoint, now).unwrap().lifetime, Duration::from_secs(token));
    }
}

#[test]
fn the_host_name_gives_the_region() {
    for (host, region) in [
        // The writer endpoint of an Aurora Global Database has `global` where other hosts have their region.
        ("shop.global-abc123.global.rds.amazonaws.com", None),
        (HOST, Some("eu-west-1")),
        ("shop.cluster-abc123.US-GOV-WEST-1.rds.amazonaws.com", Some("us-gov-west-1")),
        ("shop.abc123.cn-north-1.rds.amazonaws.com.cn", Some("cn-north-1")),
        ("shop.abc123.rds.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
        ("db.example.com", None),
    ] {
        assert_eq!(region_of(host).as_deref(), region, "{host}");
    }
}

#[tokio::test]
async fn each_host_port_and_user_has_its_own_cached_token() {
    use crate::login::{Login, Method};

    // `SIGNERS` is the process's cache of signers by region. Filling it for a made-up region keeps the login from looking
    // for real credentials.
    let region = Some("test-only-1".to_owned());
    let dummy = || async { Ok(Fetched { value: signer(None, None), lifetime: VALIDITY }) };
    SIGNERS.get(&region, dummy).await.unwrap();

    let login = Login::new(Method::RdsIam { region });
    for (host, port, user) in [("a", 1, "u"), ("b", 1, "u"), ("a", 2, "u"), ("a", 1, "v")] {
        let endpoint = Endpoint { host: host.into(), port, user: user.into() };
        // This stands in for a connection attempt, and returns the password that it was given.
        let attempt = |token| async { Ok::<_, ()>(token) };
        let token = login.connect(&endpoint, attempt, |()| false).await.unwrap();
        assert!(token.starts_with(&format!("{host}:{port}/?Action=connect&DBUser={user}&")), "{token}");

        // The cache calls this loader only on a miss.
        let unreachable = || async { Err(LoginError::new("the token was not cached", "")) };
        let cached = login.passwords.get(&Some(endpoint), unreachable).await.unwrap();
        assert_eq!(cached.value.expose_secret(), token);
    }
}
