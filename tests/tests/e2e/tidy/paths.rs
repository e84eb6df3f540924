//! Extracts the paths that a source file refers to, both in `use` declarations and in code. Items
//! under `#[cfg(test)]` are ignored.

use super::tokens::{Token, tokenize};

/// A path as it appears in the source code.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PathReference {
    /// The inline modules that enclose the path, outermost first.
    pub(crate) enclosing_modules: Vec<String>,
    /// The segments of the path, including any `crate`, `super` or `self`.
    pub(crate) path: Vec<String>,
    /// The name that a `use` declaration binds, or `None` for a glob import or a path in code.
    pub(crate) imported_as: Option<String>,
    /// The line number, starting at 1.
    pub(crate) line: usize,
}

/// The paths and modules that occur in a source file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FileReferences {
    pub(crate) references: Vec<PathReference>,
    /// The modules that are declared with `#[cfg(test)] mod name;`.
    pub(crate) test_modules: Vec<String>,
    /// The paths of the inline modules, relative to the file's module.
    pub(crate) inline_modules: Vec<Vec<String>>,
}

/// Extracts the path references and the module declarations from a source file.
pub(crate) fn parse_references(text: &str) -> FileReferences {
    let mut file = FileReferences::default();
    let tokens = strip_test_items(&tokenize(text), &mut file.test_modules);

    let mut index = 0;
    let mut depth = 0_usize;
    // The inline modules around the current token, each with the brace depth of its body.
    let mut open_modules: Vec<(String, usize)> = Vec::new();
    while index < tokens.len() {
        let enclosing_modules =
            || open_modules.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
        match peek_three(&tokens[index..]) {
            ["mod", name, "{"] => {
                depth += 1;
                open_modules.push((name.to_owned(), depth));
                file.inline_modules
                    .push(open_modules.iter().map(|(name, _)| name.clone()).collect());
                index += 3;
            }
            ["use", first, _] if first != "<" => {
                let mut parser = UseTreeParser {
                    tokens: &tokens,
                    position: index + 1,
                    enclosing_modules: enclosing_modules(),
                    references: vec![],
                };
                parser.parse_tree(&[]);
                index = parser.position;
                file.references.extend(parser.references);
            }
            [first, "::", _]
                if tokens[index].is_word() && !follows_path_or_dot(&tokens[..index]) =>
            {
                let line = tokens[index].line;
                let mut path = vec![first.to_owned()];
                index += 1;
                while let ["::", next, _] = peek_three(&tokens[index..])
                    && tokens[index + 1].is_word()
                {
                    path.push(next.to_owned());
                    index += 2;
                }
                file.references.push(PathReference {
                    enclosing_modules: enclosing_modules(),
                    path,
                    imported_as: None,
                    line,
                });
            }
            [token, ..] => {
                match token {
                    "{" => depth += 1,
                    "}" => {
                        open_modules.retain(|(_, module_depth)| *module_depth < depth);
                        depth = depth.saturating_sub(1);
                    }
                    _ => {}
                }
                index += 1;
            }
        }
    }
    file
}

/// Returns the tokens of a file, excluding items under `#[cfg(test)]`.
pub(crate) fn code_tokens(text: &str) -> Vec<Token<'_>> {
    strip_test_items(&tokenize(text), &mut Vec::new())
}

/// Returns the text of the first three tokens, padded with empty strings.
fn peek_three<'a>(tokens: &[Token<'a>]) -> [&'a str; 3] {
    [0, 1, 2].map(|index| tokens.get(index).map_or("", |token| token.text))
}

/// Returns `true` if `preceding` ends with `::` or `.`, so that the next word cannot start a path.
fn follows_path_or_dot(preceding: &[Token<'_>]) -> bool {
    preceding.last().is_some_and(|token| ["::", "."].contains(&token.text))
}

/// A parser for one `use` declaration.
struct UseTreeParser<'a> {
    tokens: &'a [Token<'a>],
    position: usize,
    enclosing_modules: Vec<String>,
    references: Vec<PathReference>,
}

impl UseTreeParser<'_> {
    /// Returns the text of the current token, or an empty string at the end of the input.
    fn peek(&self) -> &str {
        self.tokens.get(self.position).map_or("", |token| token.text)
    }

    /// Parses one use tree under `prefix`, and stops at the comma, brace or semicolon that follows
    /// it.
    fn parse_tree(&mut self, prefix: &[String]) {
        let mut path = prefix.to_vec();
        let line = self.tokens.get(self.position).map_or(0, |token| token.line);
        if path.is_empty() && self.peek() == "::" {
            // A leading `::` refers to another crate. The marker never matches a module in this
            // crate.
            path.push("::".to_owned());
        }

        let mut alias = None;
        loop {
            match self.peek() {
                "{" => {
                    self.position += 1;
                    while !["}", ""].contains(&self.peek()) {
                        self.parse_tree(&path);
                        if self.peek() == "," {
                            self.position += 1;
                        }
                    }
                    self.position += 1;
                    return;
                }
                "" | "," | "}" | ";" => break,
                "*" => alias = Some("_".to_owned()),
                "::" => {}
                "as" => {
                    self.position += 1;
                    alias = Some(self.peek().to_owned());
                }
                // In `a::{self, b}`, `self` refers to `a`.
                "self" if !path.is_empty() => {}
                word => path.push(word.to_owned()),
            }
            self.position += 1;
        }

        let imported_as = alias.or_else(|| path.last().cloned()).filter(|name| name != "_");
        self.references.push(PathReference {
            enclosing_modules: self.enclosing_modules.clone(),
            path,
            imported_as,
            line,
        });
    }
}

/// Removes each item, field or statement under `#[cfg(test)]`, and adds any `mod name;`
/// declarations among them to `test_modules`.
fn strip_test_items<'a>(tokens: &[Token<'a>], test_modules: &mut Vec<String>) -> Vec<Token<'a>> {
    const CFG_TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let mut remaining = Vec::new();
    let mut index = 0;
    while index < tokens.len() {
        let is_test_item =
            tokens[index..].iter().map(|token| token.text).take(CFG_TEST.len()).eq(CFG_TEST);
        if !is_test_item {
            remaining.push(tokens[index]);
            index += 1;
            continue;
        }

        index += CFG_TEST.len();
        let end = index + item_length(&tokens[index..]);
        for window in tokens[index..end].windows(3) {
            if let ["mod", name, ";"] = peek_three(window) {
                test_modules.push(name.to_owned());
            }
        }
        index = end;
    }
    remaining
}

/// Returns the number of tokens in the item at the start of `tokens`, including its attributes.
fn item_length(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0_usize;
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth == 0 => return index,
            ")" | "]" => depth -= 1,
            "}" => {
                depth -= 1;
                if depth == 0 {
                    return index + 1;
                }
            }
            ";" | "," if depth == 0 => return index + 1,
            _ => {}
        }
    }
    tokens.len()
}

#[test]
fn parse_references_finds_imports_and_paths_in_code() {
    let check = |text: &str, expected: &[&str]| {
        let references = parse_references(text).references;
        let actual: Vec<_> = references
            .iter()
            .map(|reference| {
                let modules = reference.enclosing_modules.join("::");
                let path = reference.path.join("::");
                let imported_as = reference.imported_as.as_deref().unwrap_or("-");
                format!("{}:{modules}:{path}:{imported_as}", reference.line)
            })
            .collect();
        assert_eq!(actual, expected, "{text}");
    };
    check(
        "use crate::a;\nuse super::{b::{self, c as d}, e::*};",
        &["1::crate::a:a", "2::super::b:b", "2::super::b::c:d", "2::super::e:-"],
    );
    check("use ::std::io; fn f() -> impl T + use<'a> { x }", &["1::::::std::io:io"]);
    check(
        "pub(crate) use a::B as _; let x = crate::a::f::<u8>(y.z, q::w!());",
        &["1::a::B:-", "1::crate::a::f:-", "1::q::w:-"],
    );
    check(
        "mod m { use super::a; mod n { fn f() { crate::b() } } } use c;",
        &["1:m:super::a:a", "1:m::n:crate::b:-", "1::c:c"],
    );
    check("// crate::a\n/// [`crate::b`]\n#[doc = \"crate::c\"] x", &[]);
    check("struct S { #[cfg(test)] x: crate::a::B, y: crate::c::D }", &["1::crate::c::D:-"]);
    check(
        "#[cfg(test)] #[path = \"x\"] mod tests { use super::a; }\nuse super::b;",
        &["2::super::b:b"],
    );
    assert_eq!(parse_references("#[cfg(test)]\nmod tests;\nmod a;").test_modules, ["tests"]);
}
