// Generated from common/lexical_rules.py and common/password_masking.py. Do not edit.

export const COMMENT = /(?:--[^\r\n]*(?:|[\s\S]*)|\/\*[^*]*(?:(?:\*(?!\/))[^*]*)*(?:\*\/|[\s\S]*))/;
export const CLOSED_COMMENT = /^(?:--[^\r\n]*|\/\*[^*]*(?:(?:\*(?!\/))[^*]*)*\*\/)$/;
export const TABLE_STRING = /(?:'[^']*(?:(?:'')[^']*)*(?:'|[\s\S]*)|[eE](?<!\w\w)'[^'\\]*(?:(?:''|\\[\s\S])[^'\\]*)*(?:'|[\s\S]*)|(?<tag>\$(?:(?:[A-Za-z_]|[^\x00-\x7f])(?:(?:[A-Za-z_]|[^\x00-\x7f])|[0-9])*)?\$)[^$]*(?:(?:(?!\k<tag>)\$)[^$]*)*(?:\k<tag>|[\s\S]*))/;
export const TABLE_NAME = /(?:"[^"]*(?:(?:"")[^"]*)*(?:"|[\s\S]*)|`[^`]*(?:(?:``)[^`]*)*(?:`|[\s\S]*))/;
export const TREE_STRING = /(?:'[^']*(?:(?:'')[^']*)*(?:'|[\s\S]*)|"[^"]*(?:(?:"")[^"]*)*(?:"|[\s\S]*))/;
export const TREE_NAME = /(?:`[^`]*(?:(?:``)[^`]*)*(?:`|[\s\S]*))/;
export const STRING_OPENING = /(?:'|[eE](?<!\w\w)'|\$(?:(?:[A-Za-z_]|[^\x00-\x7f])(?:(?:[A-Za-z_]|[^\x00-\x7f])|[0-9])*)?\$|'|")/;
export const TREE_COMMENT_AT_START = /--(?![0-9])|\/\*/y;
export const TREE_COMMENT_IN_QUERY = /(?<=\s)(?:--|\/\*)(?!\S)/y;
export const TREE_COMMENT = /(?<=\s)(?:--(?![0-9])|\/\*)/y;
export const TABLE_STATEMENT_IN_TREE = /^\s*(?:set\s+sql_dialect|show\s+current_(?:sql_dialect|database)|(?:(?:show|purge)\s+)?undo|create\s+(?:users|secret)|drop\s+(?:secret|password)|show\s+secrets|(?:create(?:\s+or\s+replace)?|preview|drop|show|replay|discard)\s+mqtt|(?:create(?:\s+or\s+replace)?|preview|alter|refresh|drop|show\s+create)\s+alert|show\s+alerts|(?:create|alter|test|drop)\s+receiver|show\s+receivers|(?:grant|revoke)\s+notify\s+on\s+receiver|(?:create|alter|drop|flush|verify)\s+(?:link|site)|show\s+(?:links|sites))\b/i;
export const DATA_STATEMENT = /^\s*(?:select|with|explain|show|insert|update|delete)\b[^;\r\n]*[;\s]*$/i;
export const MISPLACED_QUOTE = /(?:\b(?!(?:and|as|at|between|by|case|date|else|escape|explain|from|ilike|in|interval|into|join|like|not|on|or|regexp|select|set|then|timestamp|timestamptz|update|when|where|with|x|zone)\b)\w+|')\s*'/i;
