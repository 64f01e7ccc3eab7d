// Generated from common/lexical_rules.py and common/password_masking.py. Do not edit.

export const COMMENT = new RegExp(
  "(?:--[^\\r\\n]*(?:|[\\s\\S]*)|/\\*[^*]*(?:(?:\\*(?!/))[^*]*)*(?:\\*" +
    "/|[\\s\\S]*))",
  "",
);
export const CLOSED_COMMENT = new RegExp(
  "^(?:--[^\\r\\n]*|/\\*[^*]*(?:(?:\\*(?!/))[^*]*)*\\*/)$",
  "",
);
export const TABLE_STRING = new RegExp(
  "(?:'[^']*(?:(?:'')[^']*)*(?:'|[\\s\\S]*)|[eE](?<!\\w\\w)'[^'\\\\]*" +
    "(?:(?:''|\\\\[\\s\\S])[^'\\\\]*)*(?:'|[\\s\\S]*)|(?<tag>\\$(?:(?:[A-Z" +
    "a-z_]|[^\\x00-\\x7f])(?:(?:[A-Za-z_]|[^\\x00-\\x7f])|[0-9])*)?\\$" +
    ")[^$]*(?:(?:(?!\\k<tag>)\\$)[^$]*)*(?:\\k<tag>|[\\s\\S]*))",
  "",
);
export const TABLE_NAME = new RegExp(
  "(?:\"[^\"]*(?:(?:\"\")[^\"]*)*(?:\"|[\\s\\S]*)|`[^`]*(?:(?:``)[^`]*)" +
    "*(?:`|[\\s\\S]*))",
  "",
);
export const TREE_STRING = new RegExp(
  "(?:'[^']*(?:(?:'')[^']*)*(?:'|[\\s\\S]*)|\"[^\"]*(?:(?:\"\")[^\"]*)" +
    "*(?:\"|[\\s\\S]*))",
  "",
);
export const TREE_NAME = new RegExp(
  "(?:`[^`]*(?:(?:``)[^`]*)*(?:`|[\\s\\S]*))",
  "",
);
export const STRING_OPENING = new RegExp(
  "(?:'|[eE](?<!\\w\\w)'|\\$(?:(?:[A-Za-z_]|[^\\x00-\\x7f])(?:(?:[A-" +
    "Za-z_]|[^\\x00-\\x7f])|[0-9])*)?\\$|'|\")",
  "",
);
export const TREE_COMMENT_AT_START = new RegExp(
  "--(?![0-9])|/\\*",
  "y",
);
export const TREE_COMMENT_IN_QUERY = new RegExp(
  "(?<=\\s)(?:--|/\\*)(?!\\S)",
  "y",
);
export const TREE_COMMENT = new RegExp(
  "(?<=\\s)(?:--(?![0-9])|/\\*)",
  "y",
);
export const TABLE_STATEMENT_IN_TREE = new RegExp(
  "^\\s*(?:set\\s+sql_dialect|show\\s+current_(?:sql_dialect|datab" +
    "ase)|(?:(?:show|purge)\\s+)?undo|create\\s+(?:users|secret)|dr" +
    "op\\s+(?:secret|password)|show\\s+secrets|(?:create(?:\\s+or\\s+" +
    "replace)?|preview|drop|show|replay|discard)\\s+mqtt|(?:create" +
    "(?:\\s+or\\s+replace)?|preview|alter|refresh|drop|show\\s+creat" +
    "e)\\s+alert|show\\s+alerts|(?:create|alter|test|drop)\\s+receiv" +
    "er|show\\s+receivers|(?:grant|revoke)\\s+notify\\s+on\\s+receive" +
    "r|(?:create|alter|drop|flush|verify)\\s+(?:link|site)|show\\s+" +
    "(?:links|sites))\\b",
  "i",
);
export const DATA_STATEMENT = new RegExp(
  "^\\s*(?:select|with|explain|show|insert|update|delete)\\b[^;\\r" +
    "\\n]*[;\\s]*$",
  "i",
);
export const MISPLACED_QUOTE = new RegExp(
  "(?:\\b(?!(?:and|as|at|between|by|case|date|else|escape|explai" +
    "n|from|ilike|in|interval|into|join|like|not|on|or|regexp|sel" +
    "ect|set|then|timestamp|timestamptz|update|when|where|with|x|" +
    "zone)\\b)\\w+|')\\s*'",
  "i",
);
