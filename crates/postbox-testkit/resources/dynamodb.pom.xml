<?xml version="1.0" encoding="UTF-8"?>
<!-- Fetches the jars and native libraries of DynamoDB Local. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>dev.postbox</groupId>
  <artifactId>dynamodb-local-dist</artifactId>
  <version>1</version>
  <dependencies>
    <dependency><groupId>com.amazonaws</groupId><artifactId>DynamoDBLocal</artifactId><version>2.6.1</version></dependency>
  </dependencies>
</project>
