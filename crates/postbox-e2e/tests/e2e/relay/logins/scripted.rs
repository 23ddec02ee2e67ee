//! Servers that ask each client for its password in clear text, as RDS does for an IAM token, and then deny the login.

use postbox_testkit::services::Certificates;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

const DENIAL: &str = "denied by the script";

/// MySQL's capability flags: LONG_PASSWORD, CONNECT_WITH_DB, PROTOCOL_41, SSL, SECURE_CONNECTION and PLUGIN_AUTH.
const CAPABILITIES: u32 = 0x1 | 0x8 | 0x200 | CLIENT_SSL | 0x8000 | 0x8_0000;
const CLIENT_SSL: u32 = 0x800;

pub(super) struct Scripted {
    pub(super) port: u16,
    answers: Receiver<io::Result<Vec<u8>>>,
}

impl Scripted {
    pub(super) fn postgres() -> Scripted {
        Scripted::start(serve_postgres)
    }

    /// It offers TLS with the shared certificate.
    pub(super) fn mysql() -> Scripted {
        Scripted::start(serve_mysql)
    }

    fn start(serve: fn(TcpStream) -> io::Result<Vec<u8>>) -> Scripted {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();

        // A command logs in twice, because it first looks for subscribers.
        let (sender, answers) = channel();
        std::thread::spawn(move || listener.incoming().try_for_each(|stream| sender.send(stream.and_then(serve))));
        Scripted { port, answers }
    }

    /// What the client answered first. `None` if it closed the connection instead. Call this after the client has exited.
    pub(super) fn password(self) -> Option<String> {
        let answer = self.answers.recv().unwrap().ok()?;
        Some(String::from_utf8(answer).unwrap().trim_end_matches('\0').to_owned())
    }
}

fn read(stream: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn serve_postgres(mut stream: TcpStream) -> io::Result<Vec<u8>> {
    // A message's length includes the four bytes of the length itself.
    let read_body = |stream: &mut TcpStream| {
        let length = u32::from_be_bytes(read(stream, 4)?.try_into().unwrap());
        read(stream, length as usize - 4)
    };
    let message = |tag: u8, body: &[u8]| [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat();

    read_body(&mut stream)?; // StartupMessage
    stream.write_all(&message(b'R', &3_u32.to_be_bytes()))?; // AuthenticationCleartextPassword

    assert_eq!(read(&mut stream, 1)?, b"p"); // PasswordMessage
    let password = read_body(&mut stream)?;

    // This is an ErrorResponse with the SQLSTATE 28P01, invalid_password.
    stream.write_all(&message(b'E', format!("SFATAL\0C28P01\0M{DENIAL}\0\0").as_bytes()))?;
    Ok(password)
}

fn serve_mysql(mut stream: TcpStream) -> io::Result<Vec<u8>> {
    let flags = CAPABILITIES.to_le_bytes();
    let greeting = [
        &b"\x0a8.4.0\0"[..], // the versions of the protocol and the server
        &[1, 0, 0, 0],       // the connection id
        b"12345678\0",       // the start of the nonce
        &flags[..2],
        &[45, 2, 0], // the collation and the status
        &flags[2..],
        &[21], // the length of the nonce
        &[0; 10],
        b"123456789012\0mysql_native_password\0",
    ];
    write_packet(&mut stream, 0, &greeting.concat())?;

    // Both sides number their packets in one sequence. A request for TLS is an extra packet, so ours is then 3 instead of 2.
    let response = read_packet(&mut stream)?;
    if u32::from_le_bytes(response[..4].try_into().unwrap()) & CLIENT_SSL == 0 {
        return ask_for_clear_password(&mut stream, 2);
    }

    let mut stream = StreamOwned::new(tls_server(), stream);
    read_packet(&mut stream)?; // the whole handshake response
    ask_for_clear_password(&mut stream, 3)
}

fn ask_for_clear_password(stream: &mut (impl Read + Write), sequence: u8) -> io::Result<Vec<u8>> {
    // 0xfe asks the client to switch to the named authentication plugin.
    write_packet(stream, sequence, b"\xfemysql_clear_password\0")?;
    let password = read_packet(stream)?;

    // 0xff starts an error packet. The error 1045 with the SQLSTATE 28000 means "access denied".
    let denial = [&[0xff][..], &1045_u16.to_le_bytes(), b"#28000", DENIAL.as_bytes()];
    let _ = write_packet(stream, sequence + 2, &denial.concat()); // the answer counts even if the client has left
    Ok(password)
}

fn read_packet(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let header = read(stream, 4)?;
    read(stream, u32::from_le_bytes([header[0], header[1], header[2], 0]) as usize)
}

fn write_packet(stream: &mut impl Write, sequence: u8, body: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(body.len() as u32).to_le_bytes()[..3], &[sequence], body].concat())?;
    stream.flush()
}

fn tls_server() -> ServerConnection {
    let Certificates { certificate, key, .. } = Certificates::shared().unwrap();
    let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(key).unwrap();

    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    ServerConnection::new(Arc::new(builder.with_single_cert(chain, key).unwrap())).unwrap()
}
