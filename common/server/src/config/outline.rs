//! What a parsed tree does not tell of a YAML text: the line of each setting, and whether anything
//! follows its key.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{Event, Parser, Span};

use super::key_path::KeyPath;

#[derive(Default)]
pub(super) struct Outline {
    /// Counted from 1.
    lines: BTreeMap<KeyPath, usize>,
    /// The keys that nothing follows, not even `null`. An element that is commented out, as in
    /// `- # old`, is left out as meant.
    pub(super) bare_keys: Vec<KeyPath>,
}

type Events<'a> = dyn Iterator<Item = (Event<'a>, Span)> + 'a;

impl Outline {
    /// `yaml` must have been [parsed](super::yaml::parse), which limits its depth. `path` is that of
    /// the whole text.
    pub(super) fn of(yaml: &str, path: &KeyPath) -> Self {
        let mut events = Parser::new_from_str(yaml).map_while(Result::ok);
        let mut outline = Self::default();
        while let Some((event, _)) = events.next() {
            outline.read_node(&event, path, &mut events);
        }
        outline
    }

    pub(super) fn line_of(&self, path: &KeyPath) -> Option<usize> {
        self.lines.get(path).copied()
    }

    /// The line of the key at `path`, or else that of the nearest section above it.
    pub(super) fn nearest_line_of(&self, path: &KeyPath) -> Option<usize> {
        path.with_ancestors().find_map(|above| self.line_of(&above))
    }

    fn read_node(&mut self, first: &Event<'_>, path: &KeyPath, events: &mut Events<'_>) {
        match first {
            Event::MappingStart { .. } => self.read_section(path, events),
            Event::SequenceStart { .. } => self.read_list(path, events),
            _ => {}
        }
    }

    fn read_section(&mut self, path: &KeyPath, events: &mut Events<'_>) {
        while let Some((Event::Scalar { value: key, .. }, key_span)) = events.next()
            && let Some((value, span)) = events.next()
        {
            // The keys of a merged section count as those of this one.
            if &*key == "<<" {
                self.read_node(&value, path, events);
                continue;
            }

            let path = path.child(&*key);
            self.lines.insert(path.clone(), key_span.start.line());
            self.read_node(&value, &path, events);

            if matches!(value, Event::Scalar { .. }) && span.is_empty() {
                self.bare_keys.push(path);
            }
        }
    }

    fn read_list(&mut self, path: &KeyPath, events: &mut Events<'_>) {
        for position in 0_usize.. {
            let (element, span) = match events.next() {
                None | Some((Event::SequenceEnd { .. }, _)) => return,
                Some(element) => element,
            };

            let path = path.child(position.to_string());
            self.lines.insert(path.clone(), span.start.line());
            self.read_node(&element, &path, events);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
# a comment
a: 1
b:
  c: {d: 4, e: [1, 2]}
  f:
    - x
    - g: |
        b: not a key
      h: 2
z.y: {q: 1}
";

    fn line(path: &str) -> Option<usize> {
        Outline::of(TEXT, &KeyPath::root()).line_of(&path.parse().unwrap())
    }

    #[test]
    fn key_line_is_found_in_every_yaml_style() {
        assert_eq!(line("a"), Some(2));
        assert_eq!(line("b"), Some(3));
        assert_eq!(line("b.c.d"), Some(4));
        assert_eq!(line("b.c.e.1"), Some(4));
        assert_eq!(line("b.f.0"), Some(6));
        assert_eq!(line("b.f.1.h"), Some(9));
        assert_eq!(line("\"z.y\".q"), Some(10));
    }

    #[test]
    fn absent_key_falls_back_to_line_of_its_section() {
        assert_eq!(line("b.c.x"), None);
        assert_eq!(line("b.f.7"), None);
        assert_eq!(line("a.b"), None);

        let absent = "b.f.x.y".parse().unwrap();
        let outline = Outline::of(TEXT, &KeyPath::root());
        assert_eq!(outline.nearest_line_of(&absent), Some(5));
    }

    #[test]
    fn bare_keys_are_those_without_any_value() {
        let text = "a: # later\nb: null\nc: ''\nd: {e, f: }\ng:\n# none\n- # old\n- h:\n";

        let bare = Outline::of(text, &KeyPath::root()).bare_keys;

        let bare: Vec<_> = bare.iter().map(KeyPath::to_string).collect();
        assert_eq!(bare, ["a", "d.e", "d.f", "g.1.h"]);
    }

    #[test]
    fn key_without_a_value_is_found_in_a_merged_section() {
        let outline = Outline::of("gateway:\n  <<: {keys: }", &KeyPath::root());

        let bare: Vec<_> = outline.bare_keys.iter().map(KeyPath::to_string).collect();
        assert_eq!(bare, ["gateway.keys"]);
    }
}
