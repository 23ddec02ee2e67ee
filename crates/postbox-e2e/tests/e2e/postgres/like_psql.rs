//! Gives psql and postbox the same connection settings, and compares whether, and as whom, they connect.

use crate::support::harness::Folder;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::process::Command;

/// `ann` has a password, `tls` must use TLS, and `client` needs a certificate.
const HBA: &str = "local all all trust\nhost all postgres all trust\nhost all ann all scram-sha-256\n\
                   hostssl all tls all trust\nhostssl all client all cert\n";

/// The recipes of PostgreSQL's manual. OpenSSL 3.0 creates X.509 version 1 from a request without extensions.
///
/// `other` is an unrelated authority with the same name as `ca`. `open` is a password file that clients must ignore, because
/// everyone can read it. The password files have ann's password only for the database `shop`.
const FILES: &str = r"set -e; umask 077
    new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    for name in ca other; do $new -x509 -subj /CN=ca -keyout $name.key -out $name.crt; done
    $new -x509 -subj /CN=localhost -keyout self.key -out self.crt
    issue() { $new -subj /CN=$2 -keyout $1.key | openssl x509 -req -CA ca.crt -CAkey ca.key -days $3 -out $1.crt; }
    issue v1 localhost 1; issue expired localhost -1; issue client client 1
    openssl x509 -in v1.crt -text | grep -q 'Version: 1'
    mkdir -p home/.postgresql; cp ca.crt home/.postgresql/root.crt
    cp client.crt home/.postgresql/postgresql.crt; cp client.key home/.postgresql/postgresql.key
    printf '%s\n' '# a comment' '*:1:*:ann:wrong' 'localhost:*:shop:ann:p\:w@' | tee pgpass home/.pgpass > open
    chmod 644 open
    printf '%s\n' '[other]' 'user=nobody' '[shop]' 'host=localhost' 'dbname=shop' 'user=tls' 'sslmode=require' > services";

/// A connection string, environment variables, and the expected `ROLE@DATABASE` or else a part of postbox's error.
type Case<'a> = (&'a str, &'a str, Result<&'a str, &'a str>);

struct Server {
    postgres: Postgres,
    files: Folder,
}

impl Server {
    fn start(certificate: &str, settings: &[(&str, &str)]) -> Server {
        let extra = settings.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let mut postgres = Postgres::start_with(PgVersion::installed(), &PgOptions { extra, fsync: false }).unwrap();
        let roles = "CREATE ROLE ann LOGIN PASSWORD 'p:w@'; CREATE ROLE tls LOGIN; CREATE ROLE client LOGIN";
        for sql in [roles, "CREATE DATABASE shop"] {
            postgres.execute("postgres", sql).unwrap();
        }

        let files = Folder::new();
        let data = postgres.folder().join("data");
        let created = files.shell(&format!(
            "{FILES}; data={}; cp {certificate}.crt $data/server.crt; cp {certificate}.key $data/server.key
            cp ca.crt $data; chown --reference=$data $data/*.crt $data/*.key
            printf '%s\\n' 'ssl = on' \"ssl_ca_file = 'ca.crt'\" >> $data/postgresql.conf",
            data.display()
        ));
        assert_eq!(created.code, Some(0), "{created:?}");

        std::fs::write(data.join("pg_hba.conf"), HBA).unwrap();
        postgres.restart().unwrap();
        Server { postgres, files }
    }

    fn run(&self, mut command: Command, variables: &str) -> String {
        command.current_dir(self.files.path()).env_clear().env("HOME", self.files.file("empty"));
        command.env("PGPORT", self.postgres.port().to_string());
        let output = command.envs(variables.split(' ').filter_map(|pair| pair.split_once('='))).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    fn expand(&self, text: &str) -> String {
        let socket = self.postgres.folder().join("data");
        text.replace("SOCKET", socket.to_str().unwrap()).replace("FILES", self.files.path().to_str().unwrap())
    }

    /// Also asserts that the output never shows ann's password.
    fn assert_postbox(&self, (url, variables, expected): Case<'_>) {
        let variables = self.expand(variables);
        std::fs::write(self.files.file("postbox.toml"), format!("source.url = {:?}", self.expand(url))).unwrap();
        let output = self.run(self.files.command(&["check"]), &variables);

        let wanted = match expected.map(|login| login.split_once('@').unwrap()) {
            Ok((role, database)) => format!("connected to database {database} as role {role}\n"),
            Err(error) => error.into(),
        };
        assert!(output.contains(&wanted) && !output.contains("p:w@"), "{url} with {variables}: {output}");
    }

    fn compare(&self, cases: &[Case<'_>]) {
        for &(url, variables, expected) in cases {
            let mut psql = Command::new(PgVersion::installed().programs().unwrap().join("psql"));
            // The flags skip `.psqlrc`, print the bare value, and forbid a password prompt.
            psql.args(["-XAtw", "-c", "SELECT user || '@' || current_database()", &self.expand(url)]);
            let output = self.run(psql, &self.expand(variables));
            let login = (!output.contains("psql: error")).then(|| output.lines().next().unwrap());
            assert_eq!(login, expected.ok(), "psql {url} with {variables}: {output}");

            self.assert_postbox((url, variables, expected));
        }
    }
}

#[test]
fn options_and_variables_mean_what_they_mean_to_psql() {
    let server = Server::start("self", &[]);
    let ann = "postgres://ann@localhost/shop";
    let no_password = Err("requires a password");

    // The connection string wins over the service file, that over the variables, and `PGPASSWORD` over a password file.
    server.compare(&[
        ("postgres://", "PGHOST=localhost PGUSER=ann PGPASSWORD=p:w@ PGDATABASE=shop", Ok("ann@shop")),
        ("postgres://postgres@localhost/postgres", "PGHOST=/nowhere PGUSER=ann PGDATABASE=x", Ok("postgres@postgres")),
        ("user=postgres", "PGHOST=SOCKET", Ok("postgres@postgres")),
        ("postgres://ann:p%3Aw%40@localhost/shop", "PGPASSWORD=wrong", Ok("ann@shop")),
        (ann, "PGPASSWORD=wrong HOME=FILES/home", Err("password authentication failed")),
        (ann, "", no_password),
        (ann, "HOME=FILES/home", Ok("ann@shop")),
        (ann, "PGPASSFILE=pgpass", Ok("ann@shop")),
        (ann, "PGPASSFILE=open", no_password),
        ("postgres://ann@localhost/postgres?passfile=pgpass", "", no_password),
        ("service=shop", "PGSERVICEFILE=services PGUSER=ann", Ok("tls@shop")),
        ("dbname=postgres", "PGSERVICEFILE=services PGSERVICE=shop", Ok("tls@postgres")),
        ("service=missing", "PGSERVICEFILE=services", Err("\"missing\" is not defined")),
        ("postgres://tls@localhost/shop", "PGSSLMODE=require", Ok("tls@shop")),
        ("postgres://tls@localhost/shop?sslmode=disable", "PGSSLMODE=require", Err("pg_hba.conf")),
        ("postgres://tls@localhost/shop?ssl=true", "PGSSLMODE=disable", Ok("tls@shop")),
        ("postgres://tls@localhost/shop?sslmode=always", "", Err("invalid sslmode")),
        ("postgres://postgres@localhost/shop?sslmode=prefer&gssencmode=disable", "", Ok("postgres@shop")),
        ("postgres://postgres@localhost/shop?gssencmode=require", "", Err("GSSAPI")),
        ("postgres://postgres@localhost/shop?target_session_attrs=primary&connect_timeout=30", "", Ok("postgres@shop")),
        ("postgres://postgres@localhost/shop?target_session_attrs=standby", "", Err("could not connect")),
        ("postgres://postgres@localhost/shop?client_encoding=utf8&keepalives_count=3", "", Ok("postgres@shop")),
        ("postgres://postgres@localhost/shop?sslmod=require", "", Err("unknown option `sslmod`")),
        ("postgres://ann@localhost/shop?sslmode=require&channel_binding=require", "PGPASSWORD=p:w@", Ok("ann@shop")),
    ]);

    // psql refuses the URLs of other drivers.
    for (url, login) in [
        ("postgresql+asyncpg://tls@localhost/shop?ssl=require&prepared_statement_cache_size=0", "tls@shop"),
        ("jdbc:postgresql://localhost/shop?user=ann&password=p%3Aw%40&currentSchema=app", "ann@shop"),
        ("jdbc:postgresql://localhost/shop?user=tls&ssl=true&sslrootcert=self.crt", "tls@shop"),
        ("'postgis://postgres@localhost/shop?pool_max_conns=5'", "postgres@shop"),
    ] {
        server.assert_postbox((url, "", Ok(login)));
    }

    // In JDBC, `ssl=true` also verifies the certificate, which fails without `sslrootcert`.
    server.assert_postbox(("jdbc:postgresql://localhost/shop?user=tls&ssl=true", "", Err("certificate")));
}

#[test]
fn a_self_signed_certificate_works_as_with_psql() {
    let tls = "postgres://tls@localhost/shop";
    Server::start("self", &[]).compare(&[
        (tls, "PGSSLMODE=verify-full PGSSLROOTCERT=self.crt", Ok("tls@shop")),
        // With a root certificate, `require` verifies the issuer as `verify-ca` does.
        (tls, "PGSSLMODE=require PGSSLROOTCERT=other.crt", Err("certificate")),
        // The certificate names `localhost`, and only `verify-full` compares that with the host.
        ("host=127.0.0.1 user=tls dbname=shop sslmode=verify-ca sslrootcert=self.crt", "", Ok("tls@shop")),
        ("host=127.0.0.1 user=tls dbname=shop sslmode=verify-full sslrootcert=self.crt", "", Err("certificate")),
        // A Unix socket ignores `sslmode`.
        ("host=SOCKET user=tls dbname=shop sslmode=require", "", Ok("tls@shop")),
        (
            "postgres://client@localhost/shop?sslmode=require&sslcert=client.crt&sslkey=client.key",
            "",
            Ok("client@shop"),
        ),
        ("postgres://client@localhost/shop?sslmode=require&sslcert=client.crt", "", Err("has no key")),
        ("postgres://client@localhost/shop?sslmode=require", "", Err("certificate")),
    ]);
}

#[test]
fn a_version_1_certificate_works_as_with_psql() {
    let tls = "postgres://tls@localhost/shop";
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let newest_only = if protocol == "TLSv1.3" { Ok("tls@shop") } else { Err("TLS") };
        Server::start("v1", &[("ssl_max_protocol_version", protocol)]).compare(&[
            (tls, "PGSSLMODE=require", Ok("tls@shop")),
            (tls, "PGSSLMODE=require PGSSLMINPROTOCOLVERSION=TLSv1.3", newest_only),
            (tls, "PGSSLMODE=verify-full PGSSLROOTCERT=ca.crt", Ok("tls@shop")),
            (tls, "PGSSLMODE=verify-ca PGSSLROOTCERT=other.crt", Err("certificate")),
            ("postgres://tls@127.0.0.1/shop", "PGSSLMODE=verify-full PGSSLROOTCERT=ca.crt", Err("certificate")),
            ("postgres://client@localhost/shop?sslmode=verify-full", "HOME=FILES/home", Ok("client@shop")),
        ]);
    }

    Server::start("expired", &[]).compare(&[
        (tls, "PGSSLMODE=require", Ok("tls@shop")),
        (tls, "PGSSLMODE=verify-ca PGSSLROOTCERT=ca.crt", Err("certificate")),
    ]);
}

/// The default is 10 seconds. The listener accepts the connection and never answers.
#[test]
fn connect_timeout_can_exceed_the_default() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://u@{}/d?connect_timeout=11", silent.local_addr().unwrap());
    Folder::new().env("DATABASE_URL", &url).run(&["status"]).failed_with(1, &["timed out after 11s"]);
}
