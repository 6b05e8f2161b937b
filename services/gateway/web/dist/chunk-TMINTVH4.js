import{e as o}from"./chunk-PC5R4IM7.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
