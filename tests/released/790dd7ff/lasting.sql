SELECT * FROM held ORDER BY 1, 2;
SELECT * FROM used ORDER BY 1, 2;
SELECT user_name, topic, sample FROM "system/mqtt".kept_messages;
