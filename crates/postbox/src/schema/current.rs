//! The files that define the newest version of each part, in an order in which they can run.
//!
//! A part is a group of tables and routines that is installed and versioned on its own, such as the outbox or the inbox.
//! These files state the result of all of a part's migrations.

/// A part's name, and the text of its files.
pub type Files = (&'static str, &'static [&'static str]);

macro_rules! files {
    ($folder:literal: $($file:literal),+) => {
        &[$(include_str!(concat!("../../schema/current/", $folder, "/", $file, ".sql"))),+]
    };
}

pub const POSTGRES: &[Files] = &[
    (
        "outbox",
        files!("postgres/outbox": "tables", "progress", "sequence", "publish", "triggers", "commit_order", "views",
            "schedules", "comments"),
    ),
    ("inbox", files!("postgres": "inbox")),
    ("requests", files!("postgres": "requests")),
    ("audit", files!("postgres": "audit")),
    (
        "queue",
        files!("postgres/queue": "tables", "receipts", "enqueue", "outcomes", "lease", "take", "walk", "payloads", "leasing",
            "dispatch", "consumers", "declare", "report", "failures", "operations", "copies", "lists", "new_types",
            "inheritance", "unhandled", "resting", "pauses", "order", "rate", "frozen", "new_consumers", "warnings",
            "mistakes", "draining", "others", "comments"),
    ),
];

pub const MYSQL: &[Files] = &[
    ("outbox", files!("mysql/outbox": "tables", "sequence", "publish", "owner", "schedules")),
    ("inbox", files!("mysql": "inbox")),
    ("requests", files!("mysql": "requests")),
    (
        "queue",
        files!("mysql/queue": "tables", "enqueue", "outcomes", "lease", "take", "dispatch", "consumers",
            "owner", "declare", "report", "failures", "operations", "lists", "new_types", "inheritance", "unhandled", "resting",
            "pauses", "order", "rate", "frozen", "new_consumers", "warnings", "mistakes", "draining", "others"),
    ),
];

pub const SQLITE: &[Files] = &[
    ("outbox", files!("sqlite/outbox": "tables", "sequence", "triggers", "views")),
    ("inbox", files!("sqlite": "inbox")),
    ("requests", files!("sqlite": "requests")),
    ("audit", files!("sqlite": "audit")),
];
