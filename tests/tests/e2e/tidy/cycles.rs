//! Detects dependency cycles between sibling modules.
//!
//! Without cycles, a crate can be read bottom-up, with every name defined before it is used. A
//! parent and its child may use each other, and every module may use `error`. The methods of a type
//! may be split across files, as long as the calls between the files go in one direction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::paths::{FileReferences, PathReference, code_tokens, parse_references};
use super::tokens::Token;

/// Modules that may be part of a cycle: `error` names the types of all modules.
const EXEMPT_MODULES: [&str; 1] = ["error"];

/// The path of a module, relative to the crate root.
type ModulePath = Vec<String>;
/// The dependencies between the children of one module, each with the first location that causes
/// it.
type Edges = BTreeMap<(String, String), String>;

/// The modules of a crate and the paths that they refer to.
struct ModuleGraph {
    /// The imports: maps a module and an imported name to the path in the `use` declaration.
    bindings: BTreeMap<(ModulePath, String), ModulePath>,
    modules: BTreeSet<ModulePath>,
    /// Every path in the crate, with the module that contains it and its `file:line` location.
    references: Vec<(ModulePath, PathReference, String)>,
}

impl ModuleGraph {
    /// Builds the graph from the files of a crate, whose paths are relative to `src`.
    /// `display_path` formats such a path for a finding.
    fn from_files(files: &[(String, String)], display_path: &dyn Fn(&str) -> String) -> Self {
        let parsed: Vec<(ModulePath, &str, FileReferences)> = files
            .iter()
            .map(|(path, text)| (module_of_file(path), path.as_str(), parse_references(text)))
            .collect();
        let test_modules: BTreeSet<ModulePath> = parsed
            .iter()
            .flat_map(|(module, _, file)| {
                file.test_modules.iter().map(|name| child_module(module, name))
            })
            .collect();

        let mut graph =
            Self { bindings: BTreeMap::new(), modules: BTreeSet::new(), references: Vec::new() };
        for (module, path, file) in parsed {
            if (1..=module.len()).any(|depth| test_modules.contains(&module[..depth])) {
                continue;
            }

            let inline_modules = file.inline_modules.iter();
            graph.modules.extend(inline_modules.map(|inline| [&module[..], inline].concat()));
            for reference in file.references {
                let from = [&module[..], &reference.enclosing_modules].concat();
                if let Some(name) = &reference.imported_as {
                    graph.bindings.insert((from.clone(), name.clone()), reference.path.clone());
                }
                let location = format!("{}:{}", display_path(path), reference.line);
                graph.references.push((from, reference, location));
            }
            graph.modules.insert(module);
        }
        graph
    }

    /// Returns the module that `path` refers to when it is used in the module `from`, or `None` if
    /// the path is in another crate.
    ///
    /// A name that an ancestor of `from` merely imports resolves to the module that defines it. At
    /// most `hops_left` imports are followed.
    fn resolve_module(
        &self,
        from: &[String],
        path: &[String],
        hops_left: usize,
    ) -> Option<ModulePath> {
        let (first, mut rest) = path.split_first()?;
        let mut module = match first.as_str() {
            "crate" => Vec::new(),
            "self" => from.to_vec(),
            "super" => from.split_last()?.1.to_vec(),
            name if self.modules.contains(&child_module(from, name)) => child_module(from, name),
            name => {
                let imported = self.bindings.get(&(from.to_vec(), name.to_owned()))?;
                // An import whose path starts with the imported name refers to another crate.
                let imported =
                    Some(imported).filter(|imported| hops_left > 0 && imported[0] != name)?;
                return self.resolve_module(from, &[imported, rest].concat(), hops_left - 1);
            }
        };

        while let Some((next, after)) = rest.split_first() {
            if next == "super" {
                module.pop()?;
            } else if self.modules.contains(&child_module(&module, next)) {
                module.push(next.clone());
            } else {
                let imported = self.bindings.get(&(module.clone(), next.clone()));
                let ancestor_import = imported
                    .filter(|_| hops_left > 0 && from.starts_with(&module) && from != module);
                let resolved = ancestor_import.and_then(|path| {
                    self.resolve_module(&module, &[path, after].concat(), hops_left - 1)
                });
                return Some(resolved.unwrap_or(module));
            }
            rest = after;
        }
        Some(module)
    }

    /// Returns the dependencies between sibling modules, grouped by their parent module.
    fn sibling_edges(&self) -> BTreeMap<ModulePath, Edges> {
        let mut edges_by_parent: BTreeMap<ModulePath, Edges> = BTreeMap::new();
        for (from, reference, location) in &self.references {
            let Some(to) = self.resolve_module(from, &reference.path, 8) else { continue };
            let parent_depth = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
            let (Some(user), Some(used)) = (from.get(parent_depth), to.get(parent_depth)) else {
                continue;
            };

            if ![user, used].iter().any(|name| EXEMPT_MODULES.contains(&name.as_str())) {
                let edges = edges_by_parent.entry(from[..parent_depth].to_vec()).or_default();
                edges.entry((user.clone(), used.clone())).or_insert_with(|| location.clone());
            }
        }
        edges_by_parent
    }
}

fn child_module(parent: &[String], name: &str) -> ModulePath {
    let mut path = parent.to_vec();
    path.push(name.to_owned());
    path
}

/// Returns the module that the file at `path` defines.
fn module_of_file(path: &str) -> ModulePath {
    let mut parts: ModulePath =
        path.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    let last = parts.last().map_or("", String::as_str);
    if last == "mod" || (parts.len() == 1 && ["lib", "main"].contains(&last)) {
        parts.pop();
    }
    parts
}

/// Returns the shortest cycle through each edge that is part of a cycle, without duplicates.
fn find_cycles(edges: &Edges) -> BTreeSet<Vec<&str>> {
    let mut cycles = BTreeSet::new();
    for (from, to) in edges.keys() {
        if let Some(mut cycle) = shortest_path(edges, to, from) {
            // Start each cycle at its smallest name, so that equal cycles compare equal.
            let smallest = cycle.iter().enumerate().min_by_key(|(_, name)| **name);
            let smallest = smallest.map_or(0, |(index, _)| index);
            cycle.rotate_left(smallest);
            cycles.insert(cycle);
        }
    }
    cycles
}

/// Returns the modules on the shortest path from `from` to `to`, including both ends.
fn shortest_path<'a>(edges: &'a Edges, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut predecessors: BTreeMap<&str, &str> = BTreeMap::new();
    let mut queue = VecDeque::from([from]);
    while let Some(current) = queue.pop_front() {
        if current == to {
            let mut path = vec![current];
            while let Some(module) = path.last().filter(|last| **last != from) {
                path.push(predecessors[module]);
            }
            path.reverse();
            return Some(path);
        }

        for (_, next) in edges.keys().filter(|(name, _)| name == current) {
            if next != from && !predecessors.contains_key(next.as_str()) {
                predecessors.insert(next, current);
                queue.push_back(next);
            }
        }
    }
    None
}

/// Reports the cycles between sibling modules in the crate `name`. The paths in `files` are
/// relative to `src`.
pub(crate) fn module_cycle_findings(name: &str, files: &[(String, String)]) -> Vec<String> {
    let graph = ModuleGraph::from_files(files, &|path| format!("{name}/src/{path}"));

    let mut findings = Vec::new();
    for (parent, edges) in graph.sibling_edges() {
        let parent = [&[name.to_owned()], &parent[..]].concat().join("::");
        for cycle in find_cycles(&edges) {
            let pairs = cycle.iter().zip(cycle.iter().cycle().skip(1));
            let locations = pairs.map(|(from, to)| {
                let location = &edges[&((*from).to_owned(), (*to).to_owned())];
                format!("\n    {from} names {to} at {location}")
            });
            let locations: String = locations.collect();
            findings.push(format!("{parent}: {} -> {}{locations}", cycle.join(" -> "), cycle[0]));
        }
    }
    findings
}

/// The methods that one file defines for a type, and the methods that these call on `self`.
#[derive(Default)]
struct MethodUsage<'a> {
    defined: BTreeSet<&'a str>,
    called: BTreeSet<&'a str>,
}

/// Returns the defined and called methods in a file, keyed by type name.
fn methods_by_type<'a>(tokens: &[Token<'a>]) -> BTreeMap<&'a str, MethodUsage<'a>> {
    let text = |index: usize| tokens.get(index).map_or("", |token| token.text);
    let mut usage_by_type: BTreeMap<&str, MethodUsage<'_>> = BTreeMap::new();

    let mut index = 0;
    while index < tokens.len() {
        let starts_item = index == 0 || ["}", ";", "]"].contains(&text(index - 1));
        if text(index) != "impl" || !starts_item {
            index += 1;
            continue;
        }

        let open_brace =
            (index..tokens.len()).find(|index| text(*index) == "{").unwrap_or(tokens.len());
        let methods =
            usage_by_type.entry(impl_type_name(&tokens[index + 1..open_brace])).or_default();
        index = open_brace;
        let mut depth = 0_usize;
        while index < tokens.len() {
            match [text(index), text(index + 1), text(index + 2)] {
                ["{", ..] => depth += 1,
                ["}", ..] => depth -= 1,
                ["fn", name, _] if depth == 1 => _ = methods.defined.insert(name),
                ["self", ".", name] if text(index + 3) == "(" => _ = methods.called.insert(name),
                ["Self", "::", name] => _ = methods.called.insert(name),
                _ => {}
            }
            index += 1;
            if depth == 0 {
                break;
            }
        }
    }
    usage_by_type
}

/// Returns the name of the type in an `impl` header, given the tokens between `impl` and `{`.
fn impl_type_name<'a>(header: &[Token<'a>]) -> &'a str {
    let mut depth = 0_usize;
    let mut name = "";
    for (index, token) in header.iter().enumerate() {
        match token.text {
            "<" => depth += 1,
            // The `>` of a `->` in a bound does not close a generic list.
            ">" if index > 0 && header[index - 1].text == "-" => {}
            ">" => depth = depth.saturating_sub(1),
            "where" if depth == 0 => break,
            word if depth == 0 && token.is_word() && word != "for" => name = word,
            _ => {}
        }
    }
    name
}

/// Reports types whose methods are split across two files that call each other, so that neither
/// file can be read without the other. A parent and its child are exempt.
pub(crate) fn method_cycle_findings(files: &[(String, String)]) -> BTreeSet<String> {
    let tokens: Vec<_> = files.iter().map(|(path, text)| (path, code_tokens(text))).collect();
    let mut types: BTreeMap<&str, Vec<(&String, MethodUsage<'_>)>> = BTreeMap::new();
    for (path, tokens) in &tokens {
        for (name, methods) in methods_by_type(tokens) {
            types.entry(name).or_default().push((path, methods));
        }
    }

    let calls = |from: &MethodUsage<'_>, to: &MethodUsage<'_>| {
        from.called.iter().any(|name| to.defined.contains(name) && !from.defined.contains(name))
    };

    let mut findings = BTreeSet::new();
    for (name, files) in types {
        for (index, (first_path, first_methods)) in files.iter().enumerate() {
            for (second_path, second_methods) in &files[index + 1..] {
                let first_module = module_of_file(first_path);
                let second_module = module_of_file(second_path);
                let is_nested = first_module.starts_with(&second_module)
                    || second_module.starts_with(&first_module);
                if !is_nested
                    && calls(first_methods, second_methods)
                    && calls(second_methods, first_methods)
                {
                    findings.insert(format!("{name}: {first_path} and {second_path}"));
                }
            }
        }
    }
    findings
}

#[test]
fn method_cycles_across_two_files_are_detected() {
    let check = |files: &[(&str, &str)], expected: &[&str]| {
        let files: Vec<_> =
            files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        let findings: Vec<_> = method_cycle_findings(&files).into_iter().collect();
        assert_eq!(findings, expected, "{files:?}");
    };

    let a = ("x/a.rs", "impl<T: Fn() -> u8> x::S<T> { fn a(&self) { self.b() } }");
    check(
        &[a, ("x/b.rs", "impl S<u8> { fn b(&self) { Self::a(self) } }")],
        &["S: x/a.rs and x/b.rs"],
    );
    check(
        &[a, ("x/b.rs", "impl Drop for S<u8> { fn b(&self) { self.a() } }")],
        &["S: x/a.rs and x/b.rs"],
    );

    // These are not cycles: a call in one direction only, a different type, a method in the same
    // file, and a call from the parent module.
    check(&[a, ("x/b.rs", "impl S<u8> { fn b(&self) { other.a() } }")], &[]);
    check(&[a, ("x/b.rs", "impl R { fn b(&self) { self.a() } }")], &[]);
    check(&[a, ("x/b.rs", "impl S { fn b(&self) { self.a() } fn a(&self) {} }")], &[]);
    check(&[a, ("x.rs", "impl S { fn b(&self) { self.a() } }")], &[]);
}

#[test]
fn cycles_between_sibling_modules_are_detected() {
    // Asserts that the files of a crate have exactly the expected cycles.
    let check = |files: &[(&str, &str)], expected: &[&str]| {
        let files: Vec<_> =
            files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        let findings = module_cycle_findings("x", &files);
        let cycles: Vec<_> = findings.iter().filter_map(|finding| finding.lines().next()).collect();
        assert_eq!(cycles, expected, "{files:?}");
    };

    let root = ("lib.rs", "mod a; mod b; mod c; mod error; pub use b::B;");
    check(&[root, ("a.rs", "use crate::b::B;"), ("b.rs", "")], &[]);
    check(
        &[root, ("a.rs", "use crate::b::B;"), ("b.rs", "fn f() { super::a::g() }")],
        &["x: a -> b -> a"],
    );

    // A cycle through a third module, a nested module and a re-export in the parent.
    let c = ("c.rs", "use crate::{B as Z, error::E};");
    check(
        &[
            root,
            ("a.rs", ""),
            ("a/y.rs", "use crate::{c::{self, D}};"),
            c,
            ("b.rs", "use super::a;"),
        ],
        &["x: a -> c -> b -> a"],
    );

    // A cycle between nested modules, through an import of their parent.
    let y = ("a/y.rs", "use crate::a; fn f() { a::z::g() }");
    check(
        &[root, ("a.rs", "mod y; mod z;"), y, ("a/z.rs", "use super::y::Y;")],
        &["x::a: y -> z -> y"],
    );

    // Parent-child references, `error`, other crates, tests and documentation are ignored.
    check(&[root, ("a.rs", "mod y; use y::Y;"), ("a/y.rs", "use super::A; use crate::top;")], &[]);
    check(&[root, ("a.rs", "use crate::error::E;"), ("error.rs", "use crate::a::A;")], &[]);
    check(&[root, ("a.rs", "use b::B; use ::b::C;"), ("b.rs", "use crate::a;")], &[]);
    check(&[root, ("a.rs", "/// [`crate::b::B`]\nfn f() {}"), ("b.rs", "use crate::a;")], &[]);
    let a = ("a.rs", "#[cfg(test)] mod tests; #[cfg(test)] mod more { use crate::b; }");
    check(&[root, a, ("a/tests.rs", "use crate::b;"), ("b.rs", "use crate::a;")], &[]);
}
