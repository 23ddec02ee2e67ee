//! Rust's module paths, for the rules that follow imports.

/// A path below a crate's root, which is the empty path.
pub(super) type ModulePath = Vec<String>;

/// The module that a file below `src/` defines.
pub(super) fn module_of(file: &str) -> ModulePath {
    let below_src = file.split_once("/src/").map_or(file, |(_, rest)| rest);
    let names = below_src.trim_end_matches(".rs").split('/');
    names.filter(|name| !["mod", "lib"].contains(name)).map(String::from).collect()
}

pub(super) fn child(module: &[String], name: impl ToString) -> ModulePath {
    [module, &[name.to_string()]].concat()
}

/// The path from the root, for a `path` that is written in `module`.
pub(super) fn absolute(module: &[String], path: &[String]) -> ModulePath {
    let mut absolute = module.to_vec();

    for name in path {
        match name.as_str() {
            "crate" => absolute.clear(),
            "super" => {
                absolute.pop();
            }
            "self" => {}
            _ => absolute.push(name.clone()),
        }
    }
    absolute
}
