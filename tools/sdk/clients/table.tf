# test_migration.py gives the endpoint and the credentials in the environment.
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

provider "aws" {}

variable "changed" {
  default = false
}

locals {
  index_keys = var.changed ? ["color", "size"] : ["color"]
}

resource "aws_dynamodb_table" "orders" {
  name             = "orders"
  hash_key         = "pk"
  range_key        = "sk"
  billing_mode     = var.changed ? "PAY_PER_REQUEST" : "PROVISIONED"
  read_capacity    = var.changed ? null : 5
  write_capacity   = var.changed ? null : 5
  stream_enabled   = true
  stream_view_type = var.changed ? "NEW_AND_OLD_IMAGES" : "KEYS_ONLY"
  tags             = { stage = var.changed ? "second" : "first" }

  dynamic "attribute" {
    for_each = concat(["pk", "sk"], local.index_keys)
    content {
      name = attribute.value
      type = "S"
    }
  }

  dynamic "global_secondary_index" {
    for_each = local.index_keys
    content {
      name            = "by-${global_secondary_index.value}"
      projection_type = "ALL"
      read_capacity   = var.changed ? null : 5
      write_capacity  = var.changed ? null : 5
      key_schema {
        attribute_name = global_secondary_index.value
        key_type       = "HASH"
      }
    }
  }

  local_secondary_index {
    name            = "local"
    range_key       = "color"
    projection_type = "KEYS_ONLY"
  }

  ttl {
    attribute_name = "ends"
    enabled        = !var.changed
  }

  point_in_time_recovery {
    enabled = !var.changed
  }

  server_side_encryption {
    enabled = true
  }
}
