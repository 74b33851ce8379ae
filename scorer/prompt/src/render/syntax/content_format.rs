//! Detects whether a template expects message content as text or as a list of parts, as the engine
//! does (`--chat-template-content-format auto`).

use minijinja::machinery::parse;
use serde_json::Value as Json;

use crate::engine::Engine;
use crate::render::environment;
use crate::serving::ContentFormat;

impl ContentFormat {
    /// A template wants parts if it loops over the content of a message. A source that
    /// does not parse counts as wanting text.
    pub(in crate::render) fn detect(source: &str, engine: Engine) -> Self {
        if matches!(engine, Engine::Sglang(_))
            && ["image", "audio", "video", "vision"]
                .iter()
                .any(|word| source.contains(word))
        {
            return Self::Parts;
        }

        let root = parse(source, "chat_template", environment::syntax()).ok();
        let Some(root) = root.and_then(|root| serde_json::to_value(&root).ok()) else {
            return Self::String;
        };
        let syntax = TemplateAst {
            root: &root,
            engine,
        };

        let wants_parts = match engine {
            Engine::Vllm(_) => syntax.loops_over_content().unwrap_or(false),
            Engine::Sglang(_) => syntax.loops_over_content_by_name(),
        };
        if wants_parts {
            Self::Parts
        } else {
            Self::String
        }
    }
}

/// A target is not a plain name. vLLM's detection fails there and falls back to text.
struct UnsupportedAssignTarget;

/// A template's syntax tree as JSON, and the engine whose detection rules apply.
#[derive(Clone, Copy)]
struct TemplateAst<'a> {
    root: &'a Json,
    engine: Engine,
}

impl<'a> TemplateAst<'a> {
    /// SGLang's rule: whether there is a loop over the content of a variable that has one of the
    /// usual names for a message.
    fn loops_over_content_by_name(self) -> bool {
        self.loops().any(|(_, iterated)| {
            ["message", "msg", "m"]
                .iter()
                .any(|name| self.refers_to(iterated, name, Some("content")))
        })
    }

    /// vLLM's rule: whether there is a loop over the content of a message, where a message is the
    /// variable of a loop over the messages.
    fn loops_over_content(self) -> Result<bool, UnsupportedAssignTarget> {
        let conversations = self.names_for_messages()?;
        let mut messages = Vec::new();
        for (target, iterated) in self.loops() {
            if conversations
                .iter()
                .any(|name| self.refers_to(iterated, name, None))
            {
                messages.push(name_of(target)?);
            }
        }
        let is_content = |expr| {
            messages
                .iter()
                .any(|name| self.refers_to(expr, name, Some("content")))
        };

        // Since 0.30, vLLM follows the content into the parameters of macros. Before, any loop over
        // a variable named `content` counted.
        let mut loops_in_macros: Vec<(&Json, Vec<&str>)> = Vec::new();
        if self.engine.since(0, 30, 0) {
            for definition in nodes(self.root, "stmt", "Macro") {
                let parameters = self.content_parameters(definition, &is_content);
                for for_loop in nodes(&definition["body"], "stmt", "ForLoop") {
                    loops_in_macros.push((for_loop, parameters.clone()));
                }
            }
        }

        for for_loop in nodes(self.root, "stmt", "ForLoop") {
            let iterated = &for_loop["iter"];
            let name = variable(iterated);
            let in_macro = loops_in_macros
                .iter()
                .find(|(other, _)| std::ptr::eq(*other, for_loop));
            let names_content = match in_macro {
                Some((_, parameters)) => name.is_some_and(|name| parameters.contains(&name)),
                None => name == Some("content") && self.engine.since(0, 22, 0),
            };
            if is_content(iterated) || names_content {
                name_of(&for_loop["target"])?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A macro's parameters that any call binds to an expression for which `is_content` holds.
    fn content_parameters(
        self,
        definition: &'a Json,
        is_content: &impl Fn(&'a Json) -> bool,
    ) -> Vec<&'a str> {
        let parameters = definition["args"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(variable)
            .collect::<Vec<_>>();

        let mut given = Vec::new();
        for call in nodes(self.root, "expr", "Call") {
            if variable(&call["expr"]) != definition["name"].as_str() {
                continue;
            }
            for (position, argument) in call["args"].as_array().into_iter().flatten().enumerate() {
                let (name, value) = match argument.get("Kwarg") {
                    Some(named) => (named[0].as_str(), &named[1]),
                    None => (parameters.get(position).copied(), &argument["Pos"]),
                };
                given.extend(name.filter(|name| parameters.contains(name) && is_content(value)));
            }
        }
        given
    }

    /// `messages` and every variable set from one of these names; since 0.33 also
    /// fields of namespaces, as `namespace.field`.
    fn names_for_messages(self) -> Result<Vec<String>, UnsupportedAssignTarget> {
        // The list grows while it is searched, until no assignment adds a name.
        let mut names = vec!["messages".to_owned()];
        let mut next = 0;
        while let Some(name) = names.get(next).cloned() {
            for assignment in nodes(self.root, "stmt", "Set") {
                for alias in self.aliases(assignment, &name)? {
                    if !names.contains(&alias) {
                        names.push(alias);
                    }
                }
            }
            next += 1;
        }
        Ok(names)
    }

    /// The names that a `set` statement gives to the variable `name`.
    fn aliases(
        self,
        assignment: &Json,
        name: &str,
    ) -> Result<Vec<String>, UnsupportedAssignTarget> {
        let follows_namespaces = self.engine.since(0, 33, 0);
        let target = &assignment["target"];
        let value = &assignment["expr"];
        let mut aliases = Vec::new();

        // `set alias = name` and `set namespace.field = name`.
        if self.refers_to(value, name, None) {
            match variable(target) {
                Some(alias) => aliases.push(alias.to_owned()),
                None if follows_namespaces => aliases.extend(dotted(target)),
                None => return Err(UnsupportedAssignTarget),
            }
        }

        // `set target = namespace(field=name)`.
        if follows_namespaces
            && let Some(call) = inner(value, "Call")
            && let Some(target) = variable(target)
            && variable(&call["expr"]) == Some("namespace")
        {
            for argument in call["args"].as_array().into_iter().flatten() {
                if let Some(keyword) = argument.get("Kwarg")
                    && self.refers_to(&keyword[1], name, None)
                {
                    let field = keyword[0].as_str().unwrap_or_default();
                    aliases.push(format!("{target}.{field}"));
                }
            }
        }
        Ok(aliases)
    }

    /// Target and iterated expression of every loop.
    fn loops(self) -> impl Iterator<Item = (&'a Json, &'a Json)> {
        nodes(self.root, "stmt", "ForLoop")
            .into_iter()
            .map(|for_loop| (&for_loop["target"], &for_loop["iter"]))
    }

    /// Whether `expr` is the variable (or its field `key`), seen through filters, tests
    /// and slices.
    fn refers_to(self, expr: &Json, name: &str, key: Option<&str>) -> bool {
        let through = ["Filter", "Test", "Slice"];
        if let Some(node) = through.iter().find_map(|kind| inner(expr, kind)) {
            return self.refers_to(&node["expr"], name, key);
        }

        let is_named = |expr| variable(expr) == Some(name) || dotted(expr).as_deref() == Some(name);
        let Some(key) = key else {
            return is_named(expr);
        };

        let field = inner(expr, "GetAttr").map(|node| (node, &node["name"]));
        let item = inner(expr, "GetItem")
            .and_then(|node| Some((node, &inner(&node["subscript_expr"], "Const")?["value"])));
        field
            .or(item)
            .is_some_and(|(node, found)| found.as_str() == Some(key) && is_named(&node["expr"]))
    }
}

/// All nodes of a kind below `tree`, in source order. `tag` is `stmt` or `expr`.
fn nodes<'a>(tree: &'a Json, tag: &str, kind: &str) -> Vec<&'a Json> {
    tagged(tree, tag, kind)
        .into_iter()
        .map(|node| &node["inner"][0])
        .collect()
}

/// Like [`nodes`], but each with its tag and its span.
pub(super) fn tagged<'a>(tree: &'a Json, tag: &str, kind: &str) -> Vec<&'a Json> {
    let mut found = Vec::new();
    if tree.get(tag).and_then(Json::as_str) == Some(kind) {
        found.push(tree);
    }

    match tree {
        Json::Array(values) => {
            found.extend(values.iter().flat_map(|value| tagged(value, tag, kind)))
        }
        Json::Object(fields) => {
            found.extend(fields.values().flat_map(|value| tagged(value, tag, kind)))
        }
        _ => {}
    }
    found
}

/// The expression's own fields, if it is of this kind.
pub(super) fn inner<'a>(expr: &'a Json, kind: &str) -> Option<&'a Json> {
    (expr.get("expr")?.as_str()? == kind).then(|| &expr["inner"][0])
}

pub(super) fn variable(expr: &Json) -> Option<&str> {
    inner(expr, "Var")?["id"].as_str()
}

fn name_of(target: &Json) -> Result<&str, UnsupportedAssignTarget> {
    variable(target).ok_or(UnsupportedAssignTarget)
}

/// `namespace.field`.
fn dotted(expr: &Json) -> Option<String> {
    let field = inner(expr, "GetAttr")?;
    let name = field["name"].as_str()?;
    let parent = &field["expr"];
    let parent = variable(parent)
        .map(str::to_owned)
        .or_else(|| dotted(parent))?;
    Some(format!("{parent}.{name}"))
}

#[cfg(test)]
mod tests {
    use super::ContentFormat::{self, Parts, String};

    /// What vLLM 0.21, 0.22, 0.32 and 0.35 find.
    #[test]
    fn content_format_detection_matches_each_vllm_version() {
        let in_loop = |inner: &str| format!("{{% for m in messages %}}{inner}{{% endfor %}}");
        let over = |what: &str| in_loop(&format!("{{% for c in {what} %}}{{% endfor %}}"));
        let macro_over = |name: &str| {
            let shown = "{% macro show(text, last) %}{% for c in NAME %}{% endfor %}{% endmacro %}";
            shown.replace("text", name).replace("NAME", name)
                + &in_loop("{{ show(m.content) | trim }}")
        };
        let namespace = |set: &str| {
            format!(
                "{set}{{% for m in ns.all %}}{{% for c in m.content %}}{{% endfor %}}{{% endfor %}}"
            )
        };

        for (source, formats) in [
            (in_loop("{{ m.content }}"), [String; 4]),
            (over("m.content"), [Parts; 4]),
            (over("m['content'] | list"), [Parts; 4]),
            (over("m['other']"), [String; 4]),
            (
                "{% set x = messages[1:] %}{% set y = x %}{% for m in y %}{% for c in m.content %}{% endfor %}{% endfor %}".to_owned(),
                [Parts; 4],
            ),
            // A variable that is set from the content counts if it has that name.
            (in_loop("{% set c = m.content %}{% for p in c %}{% endfor %}"), [String; 4]),
            (
                in_loop("{% set content = m.content %}{% for p in content %}{% endfor %}"),
                [String, Parts, Parts, Parts],
            ),
            (macro_over("content"), [String, Parts, Parts, Parts]),
            (macro_over("text"), [String, String, Parts, Parts]),
            (
                namespace("{% set ns = namespace(all=messages) %}"),
                [String, String, String, Parts],
            ),
            (
                namespace("{% set ns = namespace() %}{% set ns.all = messages[1:] %}"),
                [String, String, String, Parts],
            ),
            ("{% for m in messages ".to_owned(), [String; 4]),
        ] {
            let versions = ["vllm 0.21", "vllm 0.22", "vllm 0.32", "vllm 0.35"];
            let found = versions.map(|engine| ContentFormat::detect(&source, engine.parse().unwrap()));
            assert_eq!(found, formats, "{source}");
        }
    }

    #[test]
    fn content_format_detection_for_sglang_goes_by_names_in_the_template() {
        for (source, format) in [
            ("{% for m in messages %}{{ m.content }}{% endfor %}", String),
            ("{% for part in message.content %}{% endfor %}", Parts),
            ("{% for part in turn.content %}{% endfor %}", String),
            ("{# no image #}{{ messages }}", Parts),
        ] {
            assert_eq!(
                ContentFormat::detect(source, "sglang".parse().unwrap()),
                format,
                "{source}"
            );
        }
    }
}
