//! Reports unknown `POSTBOX_` variables. A mistyped name would otherwise leave a default in effect silently.

use super::error::{ConfigError, invalid};
use super::reference;
use postbox_input::choice;
use std::collections::BTreeMap;

/// Names the configuration file.
pub(super) const CONFIG: &str = "POSTBOX_CONFIG";

/// The project's tests may set these around a relay.
const TEST_VARIABLES: [&str; 2] = ["POSTBOX_CACHE", "POSTBOX_ADVERSARIAL_TRANSACTIONS"];

/// Returns a warning for each unknown variable. Variables that start with `POSTBOX__` pass here, because parsing checks
/// them as keys.
///
/// # Errors
/// A variable differs from a known one only in its underscores and at most one letter, so it was certainly meant for
/// postbox.
pub(super) fn check(environment: &BTreeMap<String, String>) -> Result<Vec<String>, ConfigError> {
    let is_known = |name: &str| name.starts_with("POSTBOX__") || name == CONFIG || TEST_VARIABLES.contains(&name);
    let prefixed = environment.keys().filter(|name| name.starts_with("POSTBOX_"));
    let unknown = prefixed.filter(|name| !is_known(name) && !is_set_by_kubernetes(name));

    let mut warnings = Vec::new();
    for name in unknown {
        let problem = format!("unknown environment variable {name}");
        let hint = "keys are set as POSTBOX__SECTION__KEY; see `postbox config default`";
        let nearest = nearest(name);

        let is_typo = strsim::levenshtein(&choice::normalize(&nearest), &choice::normalize(name)) <= 1;
        if is_typo {
            return Err(invalid(problem, format!("did you mean {nearest}? All {hint}")));
        }
        warnings.push(format!("ignoring the {problem}; hint: {hint}. The most similar is {nearest}"));
    }
    Ok(warnings)
}

/// Kubernetes sets these in every pod if a Service is called postbox or postbox-relay. No key has such a name.
fn is_set_by_kubernetes(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.ends_with("_PORT") || name.contains("_PORT_")
}

/// The most similar known variable. Underscores are ignored, because their number is the usual mistake.
fn nearest(name: &str) -> String {
    // The known keys come from the configuration reference, which `postbox config default` prints.
    let keys = reference::entries().into_iter().filter_map(|entry| {
        Some(format!("POSTBOX__{}__{}", entry.table.replace('.', "__"), entry.setting?.0).to_uppercase())
    });
    let similarity = |known: &String| strsim::jaro_winkler(&known.replace('_', ""), &name.replace('_', ""));
    keys.chain([CONFIG.to_owned()]).max_by(|a, b| similarity(a).total_cmp(&similarity(b))).unwrap_or_default()
}
