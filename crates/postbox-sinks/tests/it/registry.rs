//! Tests the schema registry's client against a scripted HTTP server.

use crate::webhook::{Receiver, Reply};
use crate::within;
use postbox_sinks::internal::schemas::RegistryOptions;

#[tokio::test]
async fn each_request_reads_a_rotated_file() {
    for (login, sent) in [("username = 'u'\npassword_file", "Basic dTpuZXc="), ("token_file", "Bearer new")] {
        let server = Receiver::start(&[Reply::Raw("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]")]);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("secret");
        let options = format!("url = 'http://127.0.0.1:{}'\n{login} = {file:?}", server.port);
        let options: RegistryOptions = toml::from_str(&options).unwrap();
        assert!(options.decoder().is_err());

        std::fs::write(&file, "old").unwrap();
        let client = options.decoder().unwrap();
        within(client.check()).await.unwrap();

        std::fs::write(&file, b"\xff").unwrap();
        assert!(within(client.check()).await.unwrap_err().contains("cannot read"));

        std::fs::write(&file, "new\n").unwrap();
        within(client.check()).await.unwrap();
        assert_eq!(server.requests().pop().unwrap().values("authorization"), [sent]);
    }
}
