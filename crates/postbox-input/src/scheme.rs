//! Recognizes the scheme of a database URL, in the spellings that other languages' drivers use. The relay can therefore
//! share the application's `DATABASE_URL`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    Postgres,
    MySql,
    Sqlite,
}

/// A URL, split after its scheme.
#[derive(Clone, Copy)]
pub struct SplitUrl<'a> {
    pub product: Product,
    /// Whether the URL starts with `jdbc:`, which changes the meaning of some PostgreSQL parameters.
    pub is_jdbc: bool,
    /// Whether the scheme names a driver, as SQLAlchemy's `sqlite+aiosqlite:` does. An SQLite path then starts after three
    /// slashes instead of two.
    pub has_driver: bool,
    /// The text after the scheme's colon.
    pub rest: &'a str,
}

/// Returns `None` if the text has no known scheme.
pub fn split(url: &str) -> Option<SplitUrl<'_>> {
    let (first, after_first) = unquoted(url).split_once(':')?;
    let is_jdbc = first.eq_ignore_ascii_case("jdbc");
    let has_prefix = is_jdbc || first.eq_ignore_ascii_case("r2dbc");
    let (scheme, rest) = if has_prefix { after_first.split_once(':')? } else { (first, after_first) };

    let product = match &*scheme.split('+').next()?.to_ascii_lowercase() {
        "postgres" | "postgresql" | "postgis" | "pgsql" | "psql" => Product::Postgres,
        "mysql" | "mysql2" | "mariadb" => Product::MySql,
        "sqlite" | "sqlite3" => Product::Sqlite,
        _ => return None,
    };
    Some(SplitUrl { product, is_jdbc, has_driver: scheme.contains('+'), rest })
}

/// Returns the text after `://` if the URL is for this product.
pub fn after_slashes(url: &str, product: Product) -> Option<&str> {
    split(url).filter(|split| split.product == product)?.rest.strip_prefix("//")
}

/// Removes surrounding white space and quotes. `docker run --env-file` keeps the quotes of a `.env` file.
pub fn unquoted(url: &str) -> &str {
    let url = url.trim();
    ['"', '\''].into_iter().find_map(|quote| url.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(url)
}
