<?xml version="1.0" encoding="UTF-8"?>
<!-- The stock Java clients (session and JDBC), and one class that exercises them. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>tests</groupId>
  <artifactId>clients</artifactId>
  <version>1</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <into>target</into>
    <iotdb.version>0.12.6</iotdb.version>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.apache.iotdb</groupId>
      <artifactId>iotdb-session</artifactId>
      <version>${iotdb.version}</version>
    </dependency>
    <dependency>
      <groupId>org.apache.iotdb</groupId>
      <artifactId>iotdb-jdbc</artifactId>
      <version>${iotdb.version}</version>
    </dependency>
  </dependencies>
  <build>
    <directory>${into}</directory>
  </build>
</project>
