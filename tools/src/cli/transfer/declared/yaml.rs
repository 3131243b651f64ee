//! YAML as JSON values. A short tag becomes CloudFormation's long form, so `!Ref a` is `{"Ref": "a"}`.
//!
//! Every scalar but null stays text, as in CloudFormation, where the property decides the type.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value, json};

const DEPTH_MAX: usize = 100;

/// The text's documents.
pub(super) fn parse(text: &str) -> Result<Vec<Value>, String> {
    let read = |text: &str| {
        Reader { parser: Parser::new_from_str(text), anchors: HashMap::new(), line: 1 }.values(0)
    };
    // Templates often have `!Join [-, …]`, which CloudFormation accepts and YAML 1.2 does not.
    read(text).or_else(|_| read(&text.replace("[-,", "['-',").replace("[ -,", "['-',")))
}

struct Reader<'t> {
    parser: Parser<'t, StrInput<'t>>,
    anchors: HashMap<usize, Value>,
    line: usize,
}

impl Reader<'_> {
    /// The values up to the end of the current list, mapping or text.
    fn values(&mut self, depth: usize) -> Result<Vec<Value>, String> {
        if depth > DEPTH_MAX {
            return Err(format!("line {}: the values are nested too deeply", self.line));
        }
        let mut values = Vec::new();
        while let Some(next) = self.parser.next() {
            let (event, span) = next.map_err(|it| {
                format!("line {}: invalid YAML: {}", it.marker().line(), it.info())
            })?;
            let line = span.start.line();
            self.line = line;
            let (mut value, anchor, tag) = match event {
                Event::Scalar(text, ScalarStyle::Plain, anchor, None)
                    if ["", "~", "null"].contains(&&*text) =>
                {
                    (Value::Null, anchor, None)
                }
                Event::Scalar(text, _, anchor, tag) => (json!(text), anchor, tag),
                Event::SequenceStart(anchor, tag) => (self.values(depth + 1)?.into(), anchor, tag),
                Event::MappingStart(anchor, tag) => {
                    let mapping = mapping(self.values(depth + 1)?);
                    (
                        mapping.map_err(|it| format!("the mapping at line {line}: {it}"))?,
                        anchor,
                        tag,
                    )
                }
                Event::Alias(anchor) => {
                    (self.anchors.get(&anchor).cloned().unwrap_or_default(), 0, None)
                }
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => break,
                _ => continue,
            };
            if let Some(tag) = tag.filter(|it| it.handle == "!") {
                let prefix = if ["Ref", "Condition"].contains(&&*tag.suffix) { "" } else { "Fn::" };
                value = json!({ format!("{prefix}{}", tag.suffix): value });
            }
            if anchor > 0 {
                self.anchors.insert(anchor, value.clone());
            }
            values.push(value);
        }
        Ok(values)
    }
}

/// Pairs keys with their values. The key `<<` adds the members of other mappings.
fn mapping(keys_and_values: Vec<Value>) -> Result<Value, String> {
    let (mut all, mut map) = (keys_and_values.into_iter(), Map::new());
    while let (Some(key), Some(value)) = (all.next(), all.next()) {
        let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
        if map.insert(key.clone(), value).is_some() {
            return Err(format!("{key} appears twice"));
        }
    }
    let merged = map.remove("<<").unwrap_or_default();
    let merged = merged.as_array().map_or(std::slice::from_ref(&merged), Vec::as_slice);
    for (key, value) in merged.iter().filter_map(Value::as_object).flatten() {
        map.entry(key).or_insert_with(|| value.clone());
    }
    Ok(map.into())
}
