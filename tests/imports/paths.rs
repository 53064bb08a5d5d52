//! Finds the paths in code that refer to other modules of the crate.

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};
use syn::parse::{ParseStream, Parser};
use syn::visit::{self, Visit};
use syn::{Attribute, ImplItemFn, Item, ItemUse, Path, UseTree, Visibility};

/// Returns the modules that a module imports outside of its tests.
pub fn imported_modules(code: &str, module: &str, known: &BTreeSet<String>) -> BTreeSet<String> {
    let here: Vec<&str> = module.split("::").filter(|part| !part.is_empty()).collect();
    let file = syn::parse_file(code).unwrap_or_else(|error| panic!("{module}: {error}"));
    let mut finder = PathFinder::default();
    finder.visit_file(&file);
    let modules = finder.paths.iter().filter_map(|path| {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        resolve(&path, &here, known)
    });
    modules.filter(|to| to != module).collect()
}

#[derive(Default)]
struct PathFinder {
    paths: Vec<Vec<String>>,
}

impl PathFinder {
    /// Adds the paths of a `use`. `a::b::{c, d::e}` counts as two.
    fn add_tree(&mut self, prefix: &[String], tree: &UseTree) {
        let with = |name: String| [prefix, &[name]].concat();
        match tree {
            UseTree::Path(path) => self.add_tree(&with(path.ident.to_string()), &path.tree),
            UseTree::Name(name) => self.paths.push(with(name.ident.to_string())),
            UseTree::Rename(rename) => self.paths.push(with(rename.ident.to_string())),
            UseTree::Glob(_) => self.paths.push(with("*".into())),
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_tree(prefix, tree);
                }
            }
        }
    }

    /// Adds whatever looks like a path, because the arguments of a macro need not be Rust.
    fn add_tokens(&mut self, input: ParseStream<'_>) -> syn::Result<()> {
        while !input.is_empty() {
            if input.fork().call(Path::parse_mod_style).is_ok() {
                self.visit_path(&input.call(Path::parse_mod_style)?);
            } else if let TokenTree::Group(group) = input.parse()? {
                self.visit_token_stream(&group.stream());
            }
        }
        Ok(())
    }
}

impl Visit<'_> for PathFinder {
    fn visit_item(&mut self, item: &Item) {
        let attributes = match item {
            Item::Fn(item) => &item.attrs[..],
            Item::Impl(item) => &item.attrs,
            Item::Mod(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            _ => &[],
        };
        if !attributes.iter().any(is_cfg_test) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &ImplItemFn) {
        if !method.attrs.iter().any(is_cfg_test) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        self.add_tree(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &Path) {
        let names = path.segments.iter().map(|part| part.ident.to_string());
        self.paths.push(names.collect());
        visit::visit_path(self, path);
    }

    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        let parser = |input: ParseStream<'_>| self.add_tokens(input);
        parser.parse2(tokens.clone()).unwrap();
    }

    // `pub(in crate::a)` imports nothing.
    fn visit_visibility(&mut self, _: &Visibility) {}
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    let condition = attribute.parse_args::<Path>();
    attribute.path().is_ident("cfg") && condition.is_ok_and(|path| path.is_ident("test"))
}

/// Returns the known module that a path refers to. A single word is a local name.
fn resolve(path: &[&str], here: &[&str], known: &BTreeSet<String>) -> Option<String> {
    if path.len() == 1 {
        return None;
    }
    let mut to = here.to_vec();
    let mut rest = path;
    match path.first()? {
        &"crate" => {
            to.clear();
            rest = &path[1..];
        }
        &"self" => rest = &path[1..],
        &"super" => {
            while rest.first() == Some(&"super") {
                to.pop()?;
                rest = &rest[1..];
            }
        }
        child => {
            let child = [here, &[child]].concat().join("::");
            if !known.contains(&child) {
                return None;
            }
        }
    }
    for part in rest {
        to.push(part);
        if !known.contains(&to.join("::")) {
            to.pop();
            break;
        }
    }
    Some(to.join("::"))
}

#[test]
fn imports_of_a_module_are_found() {
    let known: BTreeSet<String> = ["", "a", "a::b", "a::b::c", "d", "d::e"]
        .map(String::from)
        .into();
    for (code, expected) in [
        ("use crate::d::e::X;", &["d::e"][..]),
        ("use crate::d::{self, e::{X, Y}, Z};", &["d", "d::e"]),
        ("use crate::{a, d};", &["a", "d"]),
        ("use super::X as Y; fn f() { crate::run() }", &["", "a"]),
        ("fn f() { super::super::d::f(self.x) }", &["d"]),
        ("mod c; pub use c::*;", &["a::b::c"]),
        ("mod c; fn f(c: u8) -> u8 { c }", &[]),
        ("pub(in crate::d) fn f() -> std::fmt::Result {}", &[]),
        ("use std::d::X; const X: Self = Self::new();", &[]),
        ("type X = Vec<crate::d::X>;", &["d"]),
        (
            "fn f() { select! { x = g(crate::d::f()) => std::c::f() } }",
            &["d"],
        ),
        ("// crate::d::X\nconst X: &str = \"crate::d::X\";", &[]),
        (
            "#[cfg(test)] mod tests { use crate::d::X; } use c::X;",
            &["a::b::c"],
        ),
    ] {
        let found: Vec<String> = imported_modules(code, "a::b", &known).into_iter().collect();
        assert_eq!(found, expected, "{code}");
    }
}
