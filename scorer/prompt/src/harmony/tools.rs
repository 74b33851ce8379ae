//! Describes tools as the harmony format does: their JSON schemas become types of TypeScript.

use std::collections::HashSet;

use serde_json::Value as Json;

use crate::engine::Engine;
use crate::read::Tool;
use crate::render::{JsonStyle, RenderError, python_json, python_lines, python_str};

/// The section of the developer's message, of about `bytes_max` at most.
pub(super) fn describe(
    tools: &[Tool],
    engine: Engine,
    bytes_max: usize,
) -> Result<String, RenderError> {
    let mut writer = TypeWriter {
        text: "# Tools\n\n## functions\n\nnamespace functions {\n".to_owned(),
        engine,
        bytes_max,
    };
    for tool in tools {
        writer.write_function(tool)?;
    }
    Ok(writer.text + "\n} // namespace functions")
}

struct TypeWriter {
    text: String,
    engine: Engine,
    bytes_max: usize,
}

impl TypeWriter {
    fn write_function(&mut self, tool: &Tool) -> Result<(), RenderError> {
        let field = |name| tool.function.get(name).unwrap_or(&Json::Null);

        self.write(&["\n"])?;
        for line in python_lines(field("description").as_str().unwrap_or_default()) {
            self.write_comment(Some(line), "")?;
        }

        let name = field("name").as_str().unwrap_or_default();
        self.write(&["type ", name, " = ("])?;
        if field("parameters").is_object() {
            self.write(&["_: "])?;
            self.write_type(field("parameters"), "")?;
        }
        self.write(&[") => any;\n"])
    }

    fn write_type(&mut self, schema: &Json, indent: &str) -> Result<(), RenderError> {
        if let variants @ [_, ..] = list(&schema["oneOf"]) {
            for variant in variants {
                self.write(&["\n"])?;
                self.write_variant(variant, variant["description"].as_str(), indent)?;
            }
            return Ok(());
        }

        if let types @ [_, ..] = list(&schema["type"]) {
            let names = self.joined(types, " | ")?;
            return self.write(&[&names.replace("integer", "number")]);
        }

        match (schema["type"].as_str(), list(&schema["enum"])) {
            (Some("object"), _) => self.write_object(schema, indent),
            (Some("string"), values @ [_, ..]) => {
                let values = self.joined(values, "\" | \"")?;
                self.write(&["\"", &values, "\""])
            }
            (Some("number" | "integer"), _) => self.write(&["number"]),
            (Some(name @ ("string" | "boolean")), _) => self.write(&[name]),
            (Some("array"), _) => match schema.get("items") {
                Some(items) => {
                    self.write_type(items, indent)?;
                    self.write(&["[]"])
                }
                None => self.write(&["Array<any>"]),
            },
            _ => self.write(&["any"]),
        }
    }

    fn write_object(&mut self, schema: &Json, indent: &str) -> Result<(), RenderError> {
        let required = list(&schema["required"]).iter();
        let required: HashSet<_> = required.filter_map(Json::as_str).collect();

        self.write_comment(schema["description"].as_str(), indent)?;
        self.write(&["{\n"])?;
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = required.contains(name.as_str());
            let label = [indent, name, if is_required { ":" } else { "?:" }];

            self.write_annotations(property, indent)?;
            match list(&property["oneOf"]) {
                [] => self.write_property(&label, property, indent)?,
                variants => self.write_union_property(&label, property, variants, indent)?,
            }
        }
        self.write(&[indent, "}"])
    }

    /// The comments above a property.
    fn write_annotations(&mut self, property: &Json, indent: &str) -> Result<(), RenderError> {
        if let Some(title) = property["title"].as_str() {
            self.write_comment(Some(title), indent)?;
            self.write(&[indent, "//\n"])?;
        }
        if list(&property["oneOf"]).is_empty() {
            self.write_comment(property["description"].as_str(), indent)?;
        }

        let examples = list(&property["examples"]);
        if !examples.is_empty() {
            self.write_comment(Some("Examples:"), indent)?;
        }
        for example in examples.iter().filter_map(Json::as_str) {
            self.write(&[indent, "// - \"", example, "\"\n"])?;
        }
        Ok(())
    }

    fn write_property(
        &mut self,
        label: &[&str],
        property: &Json,
        indent: &str,
    ) -> Result<(), RenderError> {
        self.write(label)?;
        self.write(&[" "])?;
        self.write_nullable_type(property, &format!("{indent}    "))?;
        self.write(&[","])?;

        if let Some(default) = self.default_of(property)? {
            self.write(&[" // ", &default])?;
        }
        self.write(&["\n"])
    }

    fn write_union_property(
        &mut self,
        label: &[&str],
        property: &Json,
        variants: &[Json],
        indent: &str,
    ) -> Result<(), RenderError> {
        let description = property["description"].as_str();
        let above = description.filter(|_| description != variants[0]["description"].as_str());
        self.write_comment(above, indent)?;
        self.write_comment(self.default_of(property)?.as_deref(), indent)?;
        self.write(label)?;
        self.write(&["\n"])?;

        for (index, variant) in variants.iter().enumerate() {
            let own = variant["description"].as_str();
            let is_described = own == description || (index == 0 && above.is_some());
            self.write_variant(variant, own.filter(|_| !is_described), indent)?;
            self.write(&["\n"])?;
        }
        self.write(&[indent, ",\n"])
    }

    fn write_variant(
        &mut self,
        variant: &Json,
        description: Option<&str>,
        indent: &str,
    ) -> Result<(), RenderError> {
        self.write(&[indent, " | "])?;
        self.write_nullable_type(variant, &format!("{indent}   "))?;

        match (description, self.default_of(variant)?.as_deref()) {
            (Some(description), Some(default)) => self.write(&[" // ", description, " ", default]),
            (Some(comment), None) | (None, Some(comment)) => self.write(&[" // ", comment]),
            (None, None) => Ok(()),
        }
    }

    fn write_nullable_type(&mut self, schema: &Json, indent: &str) -> Result<(), RenderError> {
        let start = self.text.len();
        self.write_type(schema, indent)?;

        if schema["nullable"] == true && !self.text[start..].contains("null") {
            self.write(&[" | null"])?;
        }
        Ok(())
    }

    fn write_comment(&mut self, comment: Option<&str>, indent: &str) -> Result<(), RenderError> {
        comment.map_or(Ok(()), |text| self.write(&[indent, "// ", text, "\n"]))
    }

    fn write(&mut self, pieces: &[&str]) -> Result<(), RenderError> {
        self.text.extend(pieces.iter().copied());
        RenderError::check_length(self.text.len(), self.bytes_max)
    }

    fn default_of(&self, schema: &Json) -> Result<Option<String>, RenderError> {
        let value = match schema.get("default") {
            None => return Ok(None),
            Some(Json::String(text)) if list(&schema["enum"]).is_empty() => format!("\"{text}\""),
            Some(Json::String(text)) => text.clone(),
            Some(other) => python_json(other, JsonStyle::Compact, self.engine)?,
        };
        Ok(Some(format!("default: {value}")))
    }

    fn joined(&self, values: &[Json], separator: &str) -> Result<String, RenderError> {
        let texts = values.iter().map(|value| python_str(value, self.engine));
        Ok(texts.collect::<Result<Vec<_>, _>>()?.join(separator))
    }
}

/// Empty for a value that is no array.
fn list(value: &Json) -> &[Json] {
    value.as_array().map_or(&[], Vec::as_slice)
}
