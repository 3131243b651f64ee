# counter.rb URL TABLE COUNT: adds 1 to a counter so many times with AWS's SDK for Ruby, in its standard retry mode.
#
# Debian packages the SDK's core, which sends, signs and retries requests, but not its DynamoDB gem. So this client is
# assembled as that gem's is: from the core's plugins and a model, here of one operation.
require "aws-sdk-core"
%w[invocation_id signature_v4 protocols/json_rpc].each { |name| require "aws-sdk-core/plugins/#{name}" }

Shapes = Seahorse::Model::Shapes
def ref(shape, name = nil) = Shapes::ShapeRef.new(shape: shape, location_name: name)

def structure(members)
  shape = Shapes::StructureShape.new(name: "Structure")
  members.each { |name, member| shape.add_member(name.to_sym, ref(member, name)) }
  shape.tap { shape.struct_class = Aws::Structure.new(*members.keys.map(&:to_sym), :unused) }
end

text = Shapes::StringShape.new(name: "String")
values = Shapes::MapShape.new(name: "Values")
values.key, values.value = ref(text), ref(structure("S" => text, "N" => text))
update = Seahorse::Model::Operation.new
update.name, update.http_method, update.http_request_uri = "UpdateItem", "POST", "/"
update.input = ref(structure("TableName" => text, "Key" => values, "UpdateExpression" => text, "ExpressionAttributeValues" => values))
update.output = ref(structure("Attributes" => values))
api = Seahorse::Model::Api.new
api.metadata = { "endpointPrefix" => "dynamodb", "jsonVersion" => "1.0", "protocol" => "json", "signatureVersion" => "v4", "targetPrefix" => "DynamoDB_20120810" }
api.add_operation(:update_item, update)

plugins = Aws::Plugins
common = Aws::STS::Client.plugins.reject { |it| it.name.start_with?("Aws::STS") || [plugins::Sign, plugins::Protocols::Query].include?(it) }
Client = Seahorse::Client::Base.define(api: api, plugins: common + [plugins::InvocationId, plugins::SignatureV4, plugins::Protocols::JsonRpc])
Client.define_singleton_method(:identifier) { :sts }
Client.define_singleton_method(:errors_module) { Aws::STS::Errors }

url, table, count = ARGV
client = Client.new(endpoint: url, retry_mode: "standard")
add = { TableName: table, Key: { "pk" => { S: "ruby" } }, UpdateExpression: "ADD n :one", ExpressionAttributeValues: { ":one" => { N: "1" } } }
count.to_i.times { client.build_request(:update_item, add).send_request }
