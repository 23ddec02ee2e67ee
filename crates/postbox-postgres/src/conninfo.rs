//! Splits a PostgreSQL URL or keyword string into its options, as libpq does: the last value of an option wins, and a
//! query parameter replaces the URL's own host, port, user or database. tokio-postgres would append hosts instead.
//!
//! `foreign::translate` then turns the options of other drivers, such as JDBC, into libpq's.

use super::foreign;
use percent_encoding::percent_decode_str;
use postbox_input::internal::scheme::{self, Product};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Connection options by name. Values are bytes, because a password need not be UTF-8.
#[derive(Default)]
pub(crate) struct ConnInfo(BTreeMap<String, Vec<u8>>);

impl ConnInfo {
    /// Returns `None` if the text is malformed.
    pub(crate) fn parse(text: &str) -> Option<ConnInfo> {
        let Some(url) = scheme::split(text).filter(|url| url.product == Product::Postgres) else {
            return ConnInfo::from_keywords(text);
        };

        let mut info = match url.rest.strip_prefix("//") {
            Some(rest) => ConnInfo::from_url(rest, url.is_jdbc)?,
            None if url.is_jdbc => ConnInfo::from_url(&format!("/{}", url.rest), true)?, // jdbc:postgresql:DATABASE
            None => return None,
        };

        foreign::translate(&mut info, url.is_jdbc);
        Some(info)
    }

    fn from_url(url: &str, is_jdbc: bool) -> Option<ConnInfo> {
        let mut info = ConnInfo::default();

        // An @ in the query, as in `/shop?user=a@b`, does not end the credentials.
        let in_query = |before: &str| {
            before.split_once('?').is_some_and(|(base, query)| base.contains('/') && query.contains('='))
        };
        let (login, rest) = url.split_once('@').filter(|(before, _)| !in_query(before)).unwrap_or(("", url));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (base, query) = rest.split_once('?').unwrap_or((rest, ""));
        if base.contains('@') {
            return None; // an unencoded @ in the password: its rest would be taken for the host
        }

        let (servers, database) = base.split_once('/').unwrap_or((base, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) = servers.split(',').map(host_and_port).collect::<Option<_>>()?;
        let hosts = hosts.join(",");
        let ports = ports.join(",");
        for (name, value) in
            [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)]
        {
            info.set(name, percent_decode_str(value).collect());
        }

        // JDBC decodes a plus sign as a space, but libpq keeps it.
        let query = if is_jdbc { &query.replace('+', " ") } else { query };
        for pair in query.split_terminator('&') {
            let (name, value) = pair.split_once('=')?;
            info.set(&percent_decode_str(name).decode_utf8().ok()?, percent_decode_str(value).collect());
        }
        Some(info)
    }

    fn from_keywords(mut text: &str) -> Option<ConnInfo> {
        let mut info = ConnInfo::default();
        while !text.trim().is_empty() {
            let (name, rest) = text.split_once('=')?;
            let name = name.trim();
            let (value, rest) = keyword_value(rest.trim_start())?;

            // File names are percent-encoded in both forms.
            let is_file = matches!(name, "sslrootcert" | "password_file");
            info.set(name, if is_file { percent_decode_str(&value).collect() } else { value.into() });
            text = rest;
        }

        let is_jdbc = false;
        foreign::translate(&mut info, is_jdbc);
        Some(info)
    }

    /// An empty value unsets the option.
    fn set(&mut self, name: &str, value: Vec<u8>) {
        if value.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.into(), value);
        }
    }

    /// Sets an option that has no value yet.
    pub(crate) fn set_default(&mut self, name: &str, value: Vec<u8>) {
        if !self.0.contains_key(name) {
            self.set(name, value);
        }
    }

    pub(crate) fn set_defaults(&mut self, defaults: ConnInfo) {
        for (name, value) in defaults.0 {
            self.set_default(&name, value);
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn get(&self, name: &str) -> Option<Cow<'_, str>> {
        self.0.get(name).map(|value| String::from_utf8_lossy(value))
    }

    pub(crate) fn take_bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        self.0.remove(name)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.take_bytes(name).map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    /// The remaining options as a keyword string for the driver.
    pub(crate) fn keywords(&self) -> String {
        let quoted = |value: &[u8]| String::from_utf8_lossy(value).replace('\\', r"\\").replace('\'', r"\'");
        self.0.iter().map(|(name, value)| format!("{name}='{}' ", quoted(value))).collect()
    }
}

/// Splits `host`, `host:port` or `[ipv6]:port`.
fn host_and_port(server: &str) -> Option<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else { return Some(server.split_once(':').unwrap_or((server, ""))) };
    bracketed.split_once("]:").or_else(|| Some((bracketed.strip_suffix(']')?, "")))
}

/// Reads one bare or single-quoted value, and returns it with the text that follows.
fn keyword_value(text: &str) -> Option<(String, &str)> {
    let quoted = text.starts_with('\'');
    let mut chars = text[usize::from(quoted)..].chars();
    let mut value = String::new();
    loop {
        match chars.next() {
            None if quoted => return None,
            None => break,
            Some('\\') => value.extend(chars.next()),
            Some('\'') if quoted => break,
            Some(c) if c.is_whitespace() && !quoted => break,
            Some(c) => value.push(c),
        }
    }
    Some((value, chars.as_str()))
}

#[cfg(test)]
mod tests {
    use super::ConnInfo;
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;

    #[test]
    fn options_are_split_as_libpq_splits_them() {
        for (text, options) in [
            ("postgres://u@h:1/d?host=/run/pg", "dbname='d' host='/run/pg' port='1' user='u'"),
            ("postgres://h/d?port=2&dbname=e&user=a@b", "dbname='e' host='h' port='2' user='a@b'"),
            ("postgresql://[::1]:1,b", "host='::1,b' port='1,'"),
            ("postgres://u:a/b?c@%2Frun", "host='/run' password='a/b?c' user='u'"),
            // URLs as other drivers and frameworks write them.
            ("postgresql+asyncpg://u@h/d?ssl=require", "dbname='d' host='h' sslmode='require' user='u'"),
            ("\"postgres://h/d?schema=public&connection_limit=5\"", "dbname='d' host='h'"),
            ("postgres://h?sslmode=require&sslaccept=strict", "host='h' sslmode='verify-full'"),
            ("jdbc:postgresql://h?password=a+b%2B&ssl=true", "host='h' password='a b+' sslmode='verify-full'"),
            ("jdbc:postgresql:d?connectTimeout=5&currentSchema=s", "connect_timeout='5' dbname='d'"),
            ("postgres://h?ssl=true&sslmode=verify-ca&password=a+b", "host='h' password='a+b' sslmode='verify-ca'"),
            (r"host=a password = 'x host=c\'' host=b", r"host='b' password='x host=c\''"),
        ] {
            assert_eq!(ConnInfo::parse(text).unwrap().keywords().trim_end(), options, "{text}");
        }

        for text in ["postgres://[::1/d", "postgres://h?x", "host='a", "host=a b"] {
            assert!(ConnInfo::parse(text).is_none(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn any_value_survives_every_form(values in prop::array::uniform3(r"[a@:/?&=%+#'\\ é,\[]{1,8}")) {
            let [u, p, d] = values.each_ref().map(|value| utf8_percent_encode(value, NON_ALPHANUMERIC).to_string());
            let keywords = ConnInfo::parse(&format!("postgres://{u}:{p}@h/{d}")).unwrap().keywords();
            for text in [format!("jdbc:postgresql://h/{d}?user={u}&password={p}"), keywords] {
                let mut info = ConnInfo::parse(&text).unwrap();
                prop_assert_eq!(&["user", "password", "dbname"].map(|name| info.take(name).unwrap()), &values);
            }
        }

        #[test]
        fn parsing_any_text_is_stable(text in r"(postgres://|jdbc:postgresql:)?([@:/?&='\\ é,\[\]]|host|%41|1){0,12}") {
            // `keywords` quotes only values, so a random name such as `a=b` need not survive the round trip.
            if let Some(info) = ConnInfo::parse(&text).filter(|info| info.names().iter().all(|name| name == "host")) {
                prop_assert_eq!(ConnInfo::parse(&info.keywords()).unwrap().keywords(), info.keywords());
            }
        }
    }
}
