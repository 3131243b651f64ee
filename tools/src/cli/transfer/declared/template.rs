//! Finds the tables of a CloudFormation or SAM template, and evaluates the functions in their properties.

use std::cell::{Cell, RefCell};

use serde_json::{Map, Value, json};

use crate::api::elements;

/// Conditions can refer to each other in a circle.
const DEPTH_MAX: u32 = 100;

type Result<T> = std::result::Result<T, String>;

/// Properties that only AWS acts on, or that CreateTable lacks. They are not evaluated.
const OMITTED: [&str; 13] = [
    "ContributorInsightsSpecification",
    "GlobalTableWitnesses",
    "ImportSourceSpecification",
    "KinesisStreamSpecification",
    "MultiRegionConsistency",
    "PointInTimeRecoverySpecification",
    "ReadOnDemandThroughputSettings",
    "ReadProvisionedThroughputSettings",
    "Replicas",
    "ResourcePolicy",
    "SSESpecification",
    "WriteOnDemandThroughputSettings",
    "WriteProvisionedThroughputSettings",
];

/// A document, with the values of `--parameter`.
pub(super) struct Template<'a> {
    document: &'a Value,
    parameters: &'a [(String, String)],
    depth: Cell<u32>,
    /// The names of the [`OMITTED`] properties of the current table.
    omitted: Cell<Vec<String>>,
    /// The names whose values were looked for.
    sought: RefCell<Vec<String>>,
}

/// One table of a template.
#[derive(Debug)]
pub(super) struct Resource {
    /// Its logical id.
    pub(super) id: String,
    /// A CreateTable request, which may also have a `TimeToLiveSpecification`.
    pub(super) request: Value,
    pub(super) omitted: Vec<String>,
}

fn text(value: &Value) -> Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(format!("expected a text, not {value}")),
    }
}

fn needs_stack(name: &str) -> String {
    format!("{name} needs a deployed stack; give its value with --parameter {name}=VALUE")
}

impl<'a> Template<'a> {
    pub(super) fn new(document: &'a Value, parameters: &'a [(String, String)]) -> Template<'a> {
        Template {
            document,
            parameters,
            depth: Cell::new(0),
            omitted: Cell::default(),
            sought: RefCell::default(),
        }
    }

    /// Whether the template declares this parameter, or has needed such a value so far.
    pub(super) fn takes(&self, name: &str) -> bool {
        self.document["Parameters"].get(name).is_some()
            || self.sought.borrow().iter().any(|it| it == name)
    }

    /// The tables whose conditions hold.
    pub(super) fn tables(&self) -> Result<Vec<Resource>> {
        let mut tables = Vec::new();
        for (id, resource) in self.document["Resources"].as_object().into_iter().flatten() {
            tables
                .extend(self.resource(id, resource).map_err(|it| format!("resource {id}: {it}"))?);
        }
        Ok(tables)
    }

    fn resource(&self, id: &str, resource: &Value) -> Result<Option<Resource>> {
        let kind = resource["Type"].as_str().unwrap_or_default();
        if id.starts_with("Fn::") && resource.to_string().contains("AWS::DynamoDB::") {
            return Err("only a deployment expands it; use the processed template".to_owned());
        }
        if !["AWS::DynamoDB::Table", "AWS::DynamoDB::GlobalTable", "AWS::Serverless::SimpleTable"]
            .contains(&kind)
            || !resource.get("Condition").map_or(Ok(true), |it| self.condition(it))?
        {
            return Ok(None);
        }
        let mut table = self.table(id, resource.get("Properties").unwrap_or(&json!({})))?;
        let request = &mut table.request;
        if kind.ends_with("GlobalTable") {
            // Its capacity is a matter of auto scaling.
            request["BillingMode"] = json!("PAY_PER_REQUEST");
        } else if kind.ends_with("SimpleTable") {
            expand_simple_table(request)?;
        }
        // In a template, a stream is enabled by its presence.
        if let Some(stream) = request.get_mut("StreamSpecification").and_then(Value::as_object_mut)
        {
            stream.entry("StreamEnabled").or_insert(json!(true));
        }
        Ok(Some(table))
    }

    /// Evaluates a table's properties. Its name defaults to `id`.
    pub(super) fn table(&self, id: &str, properties: &Value) -> Result<Resource> {
        let Value::Object(mut request) = self.evaluate(properties)? else {
            return Err("expected the properties of a table".to_owned());
        };
        request.entry("TableName").or_insert(json!(id));
        let (mut request, mut omitted) = (request.into(), self.omitted.take());
        convert_scalars("", &mut request);
        omitted.sort();
        omitted.dedup();
        Ok(Resource { id: id.to_owned(), request, omitted })
    }

    /// Null stands for `AWS::NoValue`, and is left out of lists and objects.
    fn evaluate(&self, value: &Value) -> Result<Value> {
        match value {
            Value::String(text) if text.contains("{{resolve:") => {
                Err(format!("{text} needs a deployed stack"))
            }
            Value::Array(list) => {
                let list = list.iter().map(|it| self.evaluate(it));
                list.filter(|it| !matches!(it, Ok(Value::Null))).collect()
            }
            Value::Object(map) => match map.iter().next().filter(|_| map.len() == 1) {
                Some((name, argument))
                    if name == "Ref" || name == "Condition" || name.starts_with("Fn::") =>
                {
                    self.call(name, argument)
                }
                _ => self.object(map),
            },
            _ => Ok(value.clone()),
        }
    }

    fn object(&self, map: &Map<String, Value>) -> Result<Value> {
        let mut evaluated = Map::new();
        for (name, value) in map {
            if OMITTED.contains(&name.as_str()) {
                self.omitted.set([self.omitted.take(), vec![name.clone()]].concat());
            } else {
                let value = self.evaluate(value).map_err(|it| format!("{name}: {it}"))?;
                evaluated.extend((!value.is_null()).then(|| (name.clone(), value)));
            }
        }
        Ok(evaluated.into())
    }

    fn text(&self, value: &Value) -> Result<String> {
        text(&self.evaluate(value)?)
    }

    fn condition(&self, name: &Value) -> Result<bool> {
        let name = text(name)?;
        let definition = self.document["Conditions"].get(&name);
        let definition =
            definition.ok_or_else(|| format!("the template has no condition {name}"))?;
        if self.depth.replace(self.depth.get() + 1) > DEPTH_MAX {
            return Err(format!("the condition {name} depends on itself"));
        }
        let holds = self.text(definition)? == "true";
        self.depth.set(self.depth.get() - 1);
        Ok(holds)
    }

    fn call(&self, function: &str, argument: &Value) -> Result<Value> {
        let truths = || {
            elements(argument).map(|it| Ok(self.text(it)? == "true")).collect::<Result<Vec<_>>>()
        };
        Ok(match function {
            "Ref" => self.reference(&self.text(argument)?)?,
            "Condition" => self.condition(argument)?.into(),
            "Fn::If" => {
                self.evaluate(&argument[if self.condition(&argument[0])? { 1 } else { 2 }])?
            }
            "Fn::Equals" => (self.text(&argument[0])? == self.text(&argument[1])?).into(),
            "Fn::And" => (!truths()?.contains(&false)).into(),
            "Fn::Or" => truths()?.contains(&true).into(),
            "Fn::Not" => (self.text(&argument[0])? != "true").into(),
            "Fn::Sub" => self.substitute(argument.get(0).unwrap_or(argument), &argument[1])?.into(),
            "Fn::Join" => {
                let parts = elements(&self.evaluate(&argument[1])?)
                    .map(text)
                    .collect::<Result<Vec<_>>>()?;
                parts.join(&self.text(&argument[0])?).into()
            }
            "Fn::Split" => self.text(&argument[1])?.split(&self.text(&argument[0])?).collect(),
            "Fn::Select" => {
                let (index, list) = (self.text(&argument[0])?, self.evaluate(&argument[1])?);
                let element = index.parse().ok().and_then(|at: usize| list.get(at).cloned());
                element.ok_or_else(|| format!("{list} has no element {index}"))?
            }
            "Fn::FindInMap" => {
                let path = elements(argument)
                    .take(3)
                    .map(|it| self.text(it))
                    .collect::<Result<Vec<_>>>()?;
                let found =
                    path.iter().try_fold(&self.document["Mappings"], |map, key| map.get(key));
                match (found, argument[3].get("DefaultValue")) {
                    (Some(found), _) => found.clone(),
                    (None, Some(default)) => self.evaluate(default)?,
                    (None, None) => {
                        return Err(format!("the template's Mappings lack {}", path.join(".")));
                    }
                }
            }
            "Fn::ImportValue" => self.given(&self.text(argument)?)?.into(),
            "Fn::GetAtt" if argument.is_array() => self
                .given(&format!("{}.{}", self.text(&argument[0])?, self.text(&argument[1])?))?
                .into(),
            "Fn::GetAtt" => self.given(&text(argument)?)?.into(),
            _ => return Err(format!("{function} needs a deployed stack; write its value instead")),
        })
    }

    fn given(&self, name: &str) -> Result<String> {
        self.sought.borrow_mut().push(name.to_owned());
        let given = self.parameters.iter().rfind(|it| it.0 == name);
        given.map(|it| it.1.clone()).ok_or_else(|| needs_stack(name))
    }

    fn reference(&self, name: &str) -> Result<Value> {
        let parameter = &self.document["Parameters"][name];
        let kind = parameter["Type"].as_str().unwrap_or_default();
        let value = match (self.given(name), parameter.get("Default")) {
            (Ok(given), _) => given,
            _ if name == "AWS::NoValue" => return Ok(Value::Null),
            // The default of such a parameter is a name in the Parameter Store.
            (_, Some(default)) if !kind.starts_with("AWS::SSM::Parameter::Value") => {
                if default.is_null() { String::new() } else { text(default)? }
            }
            (Err(error), _) => return Err(error),
        };
        let is_list = kind == "CommaDelimitedList" || kind.starts_with("List<");
        Ok(if is_list { value.split(',').map(str::trim).collect() } else { value.into() })
    }

    fn substitute(&self, pattern: &Value, variables: &Value) -> Result<String> {
        let pattern = self.text(pattern)?;
        let (mut result, mut rest) = (String::new(), pattern.as_str());
        while let Some((before, after)) = rest.split_once("${") {
            let (name, after) =
                after.split_once('}').ok_or_else(|| format!("{pattern} lacks a }}"))?;
            result += before;
            result += &match (name.strip_prefix('!'), variables.get(name.trim())) {
                (Some(literal), _) => format!("${{{literal}}}"),
                (None, Some(variable)) => self.text(variable)?,
                (None, None) => text(&self.reference(name.trim())?)?,
            };
            rest = after;
        }
        Ok(result + rest)
    }
}

/// Gives each scalar the type that its member has in the API. A template may write any of them as text.
fn convert_scalars(member: &str, value: &mut Value) {
    match value {
        Value::Object(map) => map.iter_mut().for_each(|(name, it)| convert_scalars(name, it)),
        Value::Array(list) => list.iter_mut().for_each(|it| convert_scalars(member, it)),
        _ => {
            let text = text(value).unwrap_or_default();
            let is_number = member.contains("Units") || member == "Dimensions";
            *value = match &*text.to_ascii_lowercase() {
                "true" | "yes" | "on" if member.ends_with("Enabled") => true.into(),
                "false" | "no" | "off" if member.ends_with("Enabled") => false.into(),
                digits if is_number && let Ok(number) = digits.parse::<i64>() => number.into(),
                _ => text.into(),
            };
        }
    }
}

/// Turns the properties of SAM's `SimpleTable` into those of a table.
fn expand_simple_table(request: &mut Value) -> Result<()> {
    let key = request.as_object_mut().and_then(|it| it.remove("PrimaryKey"));
    let key = key.unwrap_or(json!({ "Name": "id", "Type": "String" }));
    let key_type = match key["Type"].as_str() {
        Some(name @ ("String" | "Number" | "Binary")) => &name[..1],
        _ => return Err("PrimaryKey: Type must be String, Number or Binary".to_owned()),
    };
    request["AttributeDefinitions"] =
        json!([{ "AttributeName": key["Name"], "AttributeType": key_type }]);
    request["KeySchema"] = json!([{ "AttributeName": key["Name"], "KeyType": "HASH" }]);
    if request.get("ProvisionedThroughput").is_none() {
        request["BillingMode"] = json!("PAY_PER_REQUEST");
    }
    if let Some(Value::Object(tags)) = request.get("Tags") {
        request["Tags"] =
            tags.iter().map(|(key, value)| json!({ "Key": key, "Value": value })).collect();
    }
    Ok(())
}
