"""The calls of the stock Java client, compared with Apache IoTDB."""
