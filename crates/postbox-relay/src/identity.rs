//! Names this process and its user, for leases and for the log of admin operations.

/// The default for `relay.name`.
pub(crate) fn relay_name() -> String {
    format!("{}-{}", host(), std::process::id())
}

/// `user@host`. `SUDO_USER` comes first, so that the log names the person who ran `sudo` instead of root.
pub(crate) fn operator() -> String {
    let name = |variable| std::env::var(variable).ok().filter(|name| !name.is_empty());
    let user = name("SUDO_USER").or_else(|| name("USER")).or_else(|| name("LOGNAME")).or_else(account);
    format!("{}@{}", user.unwrap_or_else(|| "unknown".into()), host())
}

/// The name of the account that this process runs as, or its numeric id if `/etc/passwd` does not list it.
#[cfg(unix)]
fn account() -> Option<String> {
    use std::os::unix::fs::MetadataExt;

    // The standard library has no `getuid`, but `/proc/self` belongs to the process's user.
    let id = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();

    // Each line starts with `name:password:uid`.
    let name = accounts.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1) == Some(&id)).then(|| name.to_owned())
    });
    Some(name.unwrap_or(id))
}

#[cfg(not(unix))]
fn account() -> Option<String> {
    None
}

fn host() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok().or_else(|| std::env::var("HOSTNAME").ok());
    host.as_deref().map(str::trim).filter(|host| !host.is_empty()).unwrap_or("relay").into()
}
